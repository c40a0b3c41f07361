// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"slices"
	"testing"
)

// Trials wait until other shares have been better for a while and have paid for them, and longer after each
// one that failed.
func TestTrialsAreRare(t *testing.T) {
	var x trials
	waits := func(now, then float64) int {
		for n := 1; n < 1e4; n++ {
			if x.due(now, then) {
				return n
			}
		}
		return -1
	}
	for range 100 { // disturbed now and then
		for range minImbalanced - 1 {
			if x.due(2, 1) {
				t.Fatal("a trial for what does not last")
			}
		}
		x.due(1, 1)
	}
	for i, c := range []struct {
		now    float64
		waits  int
		took   float64
		passed bool
	}{
		{1.02, -1, 0, true},
		{2, minImbalanced, 0, false},
		{2, 2 * minImbalanced, 0, false},
		{2, 4 * minImbalanced, 0, true},
		{2, minImbalanced, 10, true},
		{1.5, 10 * minPayback * 2, 0, true},
	} {
		if got := waits(c.now, 1); got != c.waits {
			t.Errorf("trial %d after %d forwards, want %d", i, got, c.waits)
		}
		x.ended(weights{}, c.took, c.passed)
	}
}

// Speeds that are nearly the same give the same shares, and the slowest member keeps one.
func TestCoarseShares(t *testing.T) {
	for _, c := range []struct{ speeds, want []float64 }{
		{[]float64{3, 9, 1}, []float64{24, 0, 8}},
		{[]float64{3.1, 9, 1}, []float64{24, 0, 8}},
		{[]float64{1000, 9, 1}, []float64{32, 0, 1}},
	} {
		if got := newBalancer(c.speeds, nil).coarse(work{tokens: 1000}, []bool{true, false, true}); !slices.Equal(got.tokens, c.want) {
			t.Errorf("speeds %v: %v, want %v", c.speeds, got.tokens, c.want)
		}
	}
	got := newBalancer([]float64{3, 1}, []float64{0.5, 0.5}).coarse(work{tokens: 1000, attention: 0.2}, []bool{true, true})
	if !slices.Equal(got.heads, []float64{0.5, 0.5}) || !slices.Equal(got.tokens, []float64{26, 6}) {
		t.Errorf("by heads: %+v", got)
	}
}
