// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package native_test

import (
	"bytes"
	"errors"
	"runtime/debug"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
)

type inlineSession interface {
	native.Queued
	RunInline(func())
}

func TestRunInlineUsesTheCallersGoroutine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, failure := open(t, isa.Generic, 1, 0).(inlineSession), errors.New("the task failed")
		synctest.Wait()
		var stack []byte
		var e engine.Event
		s.RunInline(func() {
			e = s.Issue(native.Computing, nil, func() error { stack = debug.Stack(); return failure })
		})
		if !bytes.Contains(stack, []byte(").RunInline(")) {
			t.Errorf("the task ran elsewhere:\n%s", stack)
		}
		if err := s.Wait(t.Context(), e); !errors.Is(err, failure) {
			t.Errorf("Wait returned %v", err)
		}
	})
}

func TestRunInlineKeepsTheOrderOfOtherCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, isa.Generic, 1, 0).(inlineSession)
		var order []int
		issue := func(n int) {
			s.Issue(native.Computing, nil, func() error {
				<-time.After(time.Duration(10-n) * time.Second)
				order = append(order, n)
				return nil
			})
		}
		synctest.Wait()
		go s.RunInline(func() { issue(1) })
		synctest.Wait()
		issue(2)
		s.RunInline(func() { issue(3) })
		if !slices.Equal(order, []int{1, 2, 3}) {
			t.Errorf("order %v", order)
		}
	})
}
