// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backoff

import (
	"context"
	"time"
)

// Sleep waits for d and returns true, or returns false as soon as ctx ends.
func Sleep(ctx context.Context, d time.Duration) bool {
	if d <= 0 { // The select would choose at random between an expired timer and an ended ctx.
		return ctx.Err() == nil
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// Retry holds the delay of one retry loop. The delay starts at First and doubles after each failure,
// up to Max. A Retry is not safe for concurrent use.
type Retry struct {
	First, Max time.Duration
	last       time.Duration // 0 before the first failure
}

// Next records a failure and returns the delay before the next attempt.
func (r *Retry) Next() time.Duration {
	r.last = Double(r.last, r.First, r.Max)
	return r.last
}

// Wait records a failure and sleeps until the next attempt. It returns false if ctx ends first.
func (r *Retry) Wait(ctx context.Context) bool { return Sleep(ctx, r.Next()) }

// Reset records a success: the next delay is First again.
func (r *Retry) Reset() { r.last = 0 }
