// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package backoff defines the exponential backoff schedule for excluding something that failed:
// a node, a link, or a member of a sequence-parallel group.
//
// The coordinator and the agent import it. It is pure and imports only the standard library.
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
	return min(max(2*previous, First), Max)
}

// Probation returns how long something must work again for an exclusion of this duration to end
// early: 0.5 s for the first, 10 s for the longest.
func Probation(duration time.Duration) time.Duration { return duration / 60 }
