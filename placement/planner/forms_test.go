// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"testing"

	"github.com/distorch/distorch/placement"
)

func TestFastestCountsTheTransfersOfTwoGroups(t *testing.T) {
	alone := func(step, stream float64) *placement.Plan {
		return &placement.Plan{StepSeconds: step, Stages: []placement.Stage{{Stream: stream}}}
	}
	group := func(step, stream float64) *placement.Plan {
		return &placement.Plan{StepSeconds: step, Stages: []placement.Stage{{Members: []placement.Member{{Stream: stream}, {}}}}}
	}
	for name, c := range map[string]struct {
		forms []*placement.Plan
		want  int
	}{
		"only the first group offloads":  {[]*placement.Plan{group(5.5, 1.7), group(5.6, 0)}, 1},
		"neither group offloads":         {[]*placement.Plan{group(5.5, 0), group(5.6, 0)}, 0},
		"one GPU hides its transfers":    {[]*placement.Plan{alone(5.5, 1.7), alone(5.6, 0)}, 0},
		"a group is faster than one GPU": {[]*placement.Plan{alone(10, 9), group(5.2, 5)}, 1},
	} {
		_, got, err := Fastest(len(c.forms), func(i int) (*placement.Plan, error) { return c.forms[i], nil })
		if err != nil || got != c.want {
			t.Errorf("%s: got form %d (%v), want %d", name, got, err, c.want)
		}
	}
}
