// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package backoff implements exponential backoff and a cancellable sleep.
//
// [Retry] spaces the attempts of a retry loop. [Next] is the schedule for excluding something that
// failed: a node, a link, or a member of a sequence-parallel group.
//
// Any package may import it. It imports only the standard library.
package backoff

import "time"

const (
	// First is the duration of the first exclusion.
	First = 30 * time.Second
	// Max is the longest exclusion.
	Max = 10 * time.Minute
)

// Next returns the duration that follows previous: twice as long, between First and Max.
// Previous is 0 before the first failure.
func Next(previous time.Duration) time.Duration {
	return Double(previous, First, Max)
}

// Double returns twice previous, but at least first and at most limit.
func Double[T ~int | ~int64](previous, first, limit T) T {
	return min(max(2*previous, first), limit)
}

// Probation returns how long something must work again for an exclusion of this duration to end
// early: 0.5 s for the first, 10 s for the longest.
func Probation(duration time.Duration) time.Duration { return duration / 60 }
