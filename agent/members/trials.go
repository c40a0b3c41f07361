// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import "math"

// weights are the members' relative shares, independent of the number of tokens.
type weights struct {
	here   []bool
	tokens []float64 // by member
	heads  []float64 // parts of the attention; nil: each attends its own tokens
}

// trials decides when to try another partition on devices that need the batch-invariance check. It
// is pure.
type trials struct {
	taken   weights // the last shares that passed; empty means the plan's
	off     int     // forwards in a row for which other shares were worthwhile
	lost    float64 // seconds that these would have saved
	longest float64 // seconds of the longest trial
	refused int     // trials in a row
}

const (
	// minImbalanced is the number of consecutive forwards in which other shares must look faster,
	// which filters out noise. It doubles after each failed trial, at most maxDoublings times.
	minImbalanced, maxDoublings = 6, 8
	// minPayback is how many times a trial's duration must have been lost before the next trial.
	minPayback = 4
	// shareSteps is the number of steps in an equal share. Coarse shares recur, so their check results
	// are cached.
	shareSteps = 16
)

// due takes a forward's predicted seconds with the current and with other shares, and reports
// whether to try the others.
func (t *trials) due(now, then float64) bool {
	if !(now > then*(1+minGain)) {
		t.off, t.lost = 0, 0
		return false
	}
	t.off++
	t.lost += now - then
	return t.off >= minImbalanced<<t.refused && t.lost >= minPayback*t.longest
}

// ended takes how a trial went.
func (t *trials) ended(w weights, seconds float64, passed bool) {
	t.off, t.lost, t.longest = 0, 0, max(t.longest, seconds)
	if t.refused = min(t.refused+1, maxDoublings); passed {
		t.taken, t.refused = w, 0
	}
}

// coarse returns the available members' shares by speed, in whole steps and at least one each.
func (p *balancer) coarse(w work, here []bool) weights {
	heads, tokens := p.even(w, here)
	out, steps := weights{here: here, tokens: make([]float64, len(here)), heads: heads}, 0.0
	for _, is := range here {
		if is {
			steps += shareSteps
		}
	}
	for i, is := range here {
		if is {
			out.tokens[i] = max(1, math.Round(tokens[i]*steps))
		}
	}
	return out
}
