// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"sync"
	"time"

	"github.com/distorch/distorch/internal/backoff"
)

const (
	firstLapse   = 10 * time.Second
	longestLapse = 10 * time.Minute
)

// lapses are peers with which a better way for payloads has failed. Rails do without it for
// a while, which doubles when it fails again at once. The zero value is ready.
type lapses struct {
	mu sync.Mutex
	of map[NodeID]lapse
}

type lapse struct {
	pause time.Duration
	until time.Time
}

// note says that it has failed, and for how long rails do without.
func (l *lapses) note(peer NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now, last := time.Now(), l.of[peer]
	switch {
	case now.Before(last.until): // with another rail of the same session
		return last.until.Sub(now)
	case now.Before(last.until.Add(last.pause)):
		last.pause = backoff.Double(last.pause, firstLapse, longestLapse)
	default:
		last.pause = firstLapse
	}
	last.until = now.Add(last.pause)
	if l.of == nil {
		l.of = map[NodeID]lapse{}
	}
	l.of[peer] = last
	return last.pause
}

// left is how long rails to a peer still do without; 0: they try.
func (l *lapses) left(peer NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(0, time.Until(l.of[peer].until))
}

// begin is called when both ends have agreed on a session. Probes are over before anything
// is tried again.
func (r *rail) begin(session uint64, server bool) {
	r.openDock(session, server)
	if session <= helloReads {
		r.renewAfter(r.lapse)
	}
}

// renewAfter ends the rail after a while, if that is not 0: transfers resume on the next
// one, which tries what this one does without.
func (r *rail) renewAfter(d time.Duration) {
	if d <= 0 {
		return
	}
	if last := r.renewal.Swap(time.AfterFunc(d, r.interrupt)); last != nil {
		last.Stop()
	}
}
