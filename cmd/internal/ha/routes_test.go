// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/endpoint"
)

// TestDetour: of three coordinators a drives the stages, b is asked and does not reach a: c
// passes it on, until a answers b again. One that is gone for good is not asked for by others
// before the stages had time to notice.
func TestDetour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var d routes
		cut, alone := true, false
		var sent []string
		ask := func() error {
			sent = nil
			_, err := d.send(t.Context(), "a", []string{"x", "c"}, func(context.Context, string) bool { return !cut }, func(_ context.Context, to string) (*endpoint.Answer, error) {
				sent = append(sent, to)
				if to == "x" || to == "a" && cut || to == "c" && alone {
					return nil, endpoint.ErrDriverGone
				}
				return &endpoint.Answer{}, nil
			})
			synctest.Wait()
			return err
		}
		step := func(what string, gone bool, want ...string) {
			t.Helper()
			if err := ask(); errors.Is(err, endpoint.ErrDriverGone) != gone {
				t.Errorf("%s: %v", what, err)
			}
			if diff := cmp.Diff(want, sent); diff != "" {
				t.Errorf("%s: asked (-want +got):\n%s", what, diff)
			}
		}
		step("the first time", true, "a")
		step("at once again", true, "a")
		<-time.After(rerouteAfter)
		step("stages still name it", false, "x", "c")
		step("the way is known", false, "c")
		alone = true
		step("the way is lost, nobody is asked twice", true, "c", "x")
		alone = false
		step("it is called itself", true, "a")
		<-time.After(rerouteAfter)
		step("another way round", false, "x", "c")
		cut = false
		<-time.After(directProbeInterval)
		step("it answers meanwhile", false, "c")
		step("and is asked itself", false, "a")
		cut, alone = true, true
		step("cut off again", true, "a")
		<-time.After(rerouteAfter)
		step("from the others too", true, "x", "c")
		step("then it is called itself", true, "a")
	})
}
