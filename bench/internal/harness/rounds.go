// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package harness

import (
	"context"
	"slices"
	"time"
)

// Side runs one side of a comparison once, and returns its duration.
type Side func(context.Context) (time.Duration, error)

// Alternate runs the sides in turn, after one warm-up round, and reverses their order in every round. It returns
// the durations by side and round.
func Alternate(ctx context.Context, rounds int, sides ...Side) ([][]time.Duration, error) {
	times := make([][]time.Duration, len(sides))
	for round := -1; round < rounds; round++ {
		for i := range sides {
			at := i
			if round%2 != 0 {
				at = len(sides) - 1 - i
			}
			if ctx.Err() != nil {
				return nil, context.Cause(ctx)
			}
			d, err := sides[at](ctx)
			if err != nil {
				return nil, err
			}
			if round >= 0 {
				times[at] = append(times[at], d)
			}
		}
	}
	return times, nil
}

// MedianRatio returns the speed-up of a over b: the median over the rounds of b's time divided by a's.
func MedianRatio(a, b []time.Duration) float64 {
	ratios := make([]float64, len(a))
	for i := range a {
		ratios[i] = float64(b[i]) / float64(a[i])
	}
	return Median(ratios)
}

// Median returns the median of v, which must not be empty.
func Median[T float64 | time.Duration](v []T) T {
	s := slices.Clone(v)
	slices.Sort(s)
	n := len(s)
	if n%2 == 1 {
		return s[n/2]
	}
	return (s[n/2-1] + s[n/2]) / 2
}
