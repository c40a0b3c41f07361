// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	firstPause = 5 * time.Millisecond
	maxPause   = 100 * time.Millisecond
)

// outage is a period in which a target is unresponsive. The zero value means no outage.
type outage struct {
	since time.Time
	retry backoff.Retry
}

// remaining returns the time until the outage reaches limit.
func (o *outage) remaining(limit time.Duration) time.Duration {
	if o.since.IsZero() {
		return limit
	}
	return max(0, limit-time.Since(o.since))
}

// recordFailure records a failed attempt. It returns the delay before the next one, and whether the outage has reached limit.
// dialled means that this attempt already took all of limit.
func (o *outage) recordFailure(limit time.Duration, dialled bool) (pause time.Duration, spent bool) {
	now := time.Now()
	if o.since.IsZero() {
		o.since, o.retry = now, backoff.Retry{First: firstPause, Max: maxPause}
		if dialled {
			o.since = now.Add(-limit)
		}
	}
	if now.Sub(o.since) >= limit {
		return 0, true
	}
	return o.retry.Next(), false
}

// sleep waits for pause, or until the Host closes.
func (h *Host) sleep(pause time.Duration) {
	if pause > 0 {
		backoff.Sleep(h.ctx, pause)
	}
}
