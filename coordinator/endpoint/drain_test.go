// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"testing"
	"testing/synctest"
)

// A server that is drained takes no forward, and waits for the answers of those it has.
func TestDrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Server{pending: map[string]int{}}
		answered, err := s.countPending("d")
		if err != nil {
			t.Fatal(err)
		}
		drained := false
		go func() {
			s.Drain(t.Context())
			drained = true
		}()
		synctest.Wait()
		if _, err := s.countPending("d"); !errors.Is(err, errStopped) {
			t.Errorf("another forward: %v", err)
		}
		if drained {
			t.Error("it did not wait for the answer")
		}
		answered()
		synctest.Wait()
		if !drained {
			t.Error("it waits for nothing")
		}
	})
}
