// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestDrivenElsewhere: forwards go to the coordinator that drives the stages, without
// asking those each time, and come back when it is lost.
func TestDrivenElsewhere(t *testing.T) { synctest.Test(t, testDrivenElsewhere) }

func testDrivenElsewhere(t *testing.T) {
	handed, gone := 0, false
	var w *stages
	s, w := newStages(t, func(c *Config) {
		c.Driven = func(_ context.Context, coordinator string, f *Forward, conditioning []*pb.Tensor) (*Answer, error) {
			if coordinator != "n-other" || len(conditioning) != 3 {
				t.Errorf("handed to %q with %d tensors", coordinator, len(conditioning))
			}
			if handed++; gone {
				w.mu.Lock()
				defer w.mu.Unlock()
				clear(w.dead)
				return nil, fmt.Errorf("%w: refused", ErrDriverGone)
			}
			return &Answer{Out: []byte("other"), Plan: w.now.Plan, Attempts: 1}, nil
		}
	})
	w.dead["a"] = drivenByOther()
	for step := range uint32(3) {
		if a := must(t, s, w.forward(s, "r", step)); string(a.Out) != "other" {
			t.Fatalf("step %d was answered here", step)
		}
	}
	if len(w.underSuspicion) > 0 {
		t.Errorf("blamed %v", w.underSuspicion)
	}
	gone = true
	if a := must(t, s, w.forward(s, "r", 3)); string(a.Out) == "other" || handed != 4 {
		t.Errorf("%d handed on, the last answered by %q", handed, a.Out[:5])
	}

	// What was handed on already is not handed on again.
	f := w.forward(s, "r", 4)
	f.HandedOn = true
	s.drivers.record("d", "n-other", time.Now().Add(waitLimit))
	if must(t, s, f); handed != 4 {
		t.Error("it went on to the next coordinator")
	}
}

// TestRelayedInVain: a coordinator that is asked to relay a forward and does not reach the
// driver either says so, for the next one to be asked. Whoever relays tells that from the
// relay's own end, and so does a build that knows only the code.
func TestRelayedInVain(t *testing.T) { synctest.Test(t, testRelayedInVain) }

func testRelayedInVain(t *testing.T) {
	handed := 0
	s, w := newStages(t, func(c *Config) {
		c.Driven = func(_ context.Context, coordinator string, _ *Forward, _ []*pb.Tensor) (*Answer, error) {
			handed++
			return nil, fmt.Errorf("coordinator %s does not answer: %w", coordinator, ErrDriverGone)
		}
		c.Events = func(e event.Event) {
			if _, over := e.(event.ForwardDone); over {
				t.Errorf("told as over: %+v", e)
			}
		}
	})
	w.dead["a"] = drivenByOther()
	for _, known := range []bool{false, true} { // by the stages' word, and by that of a forward before
		if known {
			s.drivers.record("d", "n-other", time.Now().Add(waitLimit))
		}
		f := w.forward(s, "r", 1)
		f.Relayed = true
		_, err := s.Ask(t.Context(), f)
		if got := toStatus(err); !IsDriverGone(got) || status.Code(got) != codes.Unavailable {
			t.Errorf("known %v: %v", known, got)
		}
	}
	if handed != 2 {
		t.Errorf("handed on %d times", handed)
	}
	if err := toStatus(errStopped); IsDriverGone(err) {
		t.Error("a relay that stops is told as one that is well")
	}
}

// TestBeginAfterAnother: a stage notices a moment late that the coordinator that drove it is
// gone; a run without a name waits for that.
func TestBeginAfterAnother(t *testing.T) { synctest.Test(t, testBeginAfterAnother) }

func testBeginAfterAnother(t *testing.T) {
	s, w := newStages(t)
	refused := 0
	w.onDrive = func() error {
		if refused++; refused > 2 {
			return nil
		}
		return drivenByOther()
	}
	if _, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Dims: w.forward(s, "", 0).Dims}); err != nil || refused <= 2 {
		t.Errorf("after %d answers: %v", refused, err)
	}
}

// withCause returns an agent's error.
func withCause(code codes.Code, text string, cause *pb.ErrorCause) error {
	s, _ := status.New(code, text).WithDetails(cause)
	return s.Err()
}

func drivenByOther() error {
	return withCause(codes.ResourceExhausted, "deployment d is driven by another coordinator, node n-other", &pb.ErrorCause{Code: pb.ErrorCause_DRIVEN_BY_OTHER, Node: "n-other"})
}
