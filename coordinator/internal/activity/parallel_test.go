// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package activity

import "testing"

func TestParallelStepsArriveInAnyOrder(t *testing.T) {
	c := newClient(6)
	c.forward(0, 0, extra{})
	for i, steps := range [][2]uint32{{2, 1}, {3, 4}} {
		first, second := c.begin(steps[0], 0), c.begin(steps[1], 0)
		answer := c.answer(extra{})
		first.Done(answer)
		second.Done(answer)
		if a := c.activity(); a.Step != 3+2*i || a.Steps != 6 || a.SecondsLeft != float64(2-i) {
			t.Errorf("after pair %d: step %d of %d, %g s left", i+1, a.Step, a.Steps, a.SecondsLeft)
		}
	}
	c.forward(5, 0, extra{})
	if a := c.activity(); a.Step != 6 {
		t.Errorf("the run ended at step %d, want 6", a.Step)
	}
}
