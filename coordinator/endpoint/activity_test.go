// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The test's agents report only two durations, as those of the last release do.
func TestActivityOfOwnAndRelayedForwards(t *testing.T) {
	synctest.Test(t, testActivityOfOwnAndRelayedForwards)
}

func testActivityOfOwnAndRelayedForwards(t *testing.T) {
	var w *stages
	s, w := newStages(t, func(c *Config) {
		c.Driven = func(context.Context, string, *Forward, []*pb.Tensor) (*Answer, error) {
			return &Answer{Plan: w.now.Plan, Attempts: 1}, nil
		}
	})
	fromPeer := w.forward(s, "theirs", 0)
	fromPeer.HandedOn = true
	must(t, s, fromPeer)
	if got := s.Activity().Activities(time.Now()); len(got) > 0 {
		t.Errorf("another coordinator's run is recorded here too: %+v", got)
	}
	ask := func(step uint32) *Answer {
		f := w.forward(s, "r", step)
		f.Steps, f.Label = 5, "a fox"
		return must(t, s, f)
	}
	ask(0)
	s.drivers.record("d", "n-other", time.Now().Add(waitLimit))
	ask(1)
	s.End(fromPeer.Client, "r")
	if a := s.Activity().Activities(time.Now())["d"]; a.Progress != "Stopped after 2 of 5 steps" || a.Label != "a fox" || a.Timeline == nil || a.Last == nil {
		t.Errorf("%+v", a)
	}
}
