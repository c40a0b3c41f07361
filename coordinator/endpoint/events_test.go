// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/event"
)

// TestEventsOfALoss: a stage that is lost is told once, by its node's name, and that the
// forward is repeated. The stages that are freed with it are well, and nothing is said of
// them.
func TestEventsOfALoss(t *testing.T) {
	for name, lose := range map[string]func(*stages){
		"killed": func(w *stages) { w.kill("b") },
		"frozen": func(w *stages) {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.frozen["b"], w.dead["b"] = true, context.DeadlineExceeded
		},
	} {
		runVirtual(t, name, func(t *testing.T) {
			var mu sync.Mutex
			var told []string
			s, w := newStages(t, func(c *Config) {
				c.Silence = 800 * time.Millisecond
				c.Events = func(e event.Event) {
					if k := e.Kind(); k != "stage_lost" && k != "forward_repeated" {
						return
					}
					mu.Lock()
					defer mu.Unlock()
					told = append(told, e.Text())
				}
			})
			must(t, s, w.forward(s, "r", 6))
			w.onWrite = func(n int) error {
				if n != 2 {
					return nil
				}
				go func() {
					lose(w)
					w.until("b to be blamed", func() bool { return len(w.underSuspicion) > 0 })
					w.mu.Lock()
					w.open["a"](status.Error(codes.Aborted, "the stage is being freed"))
					w.mu.Unlock()
					w.place(planOf(2, "native/1/f32", "a", "c"), "")
				}()
				return errNothing
			}
			if a := must(t, s, w.forward(s, "r", 7)); a.Plan.Epoch != 2 {
				t.Errorf("epoch %d", a.Plan.Epoch)
			}
			mu.Lock()
			defer mu.Unlock()
			if len(told) != 2 || !strings.Contains(told[0], "lost stage 1 on node b") || !strings.Contains(told[1], "step 8 is repeated: ") {
				t.Errorf("told: %q", told)
			}
		})
	}
}

func TestStoppedForwardIsCancelled(t *testing.T) {
	for cause, want := range map[error]event.Outcome{
		errors.New("stopped on request"):                     event.OutcomeCancelled,
		status.Error(codes.Canceled, "context canceled"):     event.OutcomeCancelled,
		fmt.Errorf("%w: too late", context.DeadlineExceeded): event.OutcomeFailed,
	} {
		runVirtual(t, cause.Error(), func(t *testing.T) {
			outcomes := make(chan event.Outcome, 1)
			s, w := newStages(t, func(c *Config) {
				c.Events = func(e event.Event) {
					if done, ok := e.(event.ForwardDone); ok {
						outcomes <- done.Outcome
					}
				}
			})
			ctx, cancel := context.WithCancelCause(t.Context())
			defer cancel(nil)
			w.onWrite = func(int) error {
				cancel(cause)
				return errNothing
			}
			if _, err := s.Ask(ctx, w.forward(s, "r", 0)); err == nil {
				t.Fatal("the forward has an answer")
			}
			if got := <-outcomes; got != want {
				t.Errorf("the outcome is %s, want %s", got, want)
			}
		})
	}
}
