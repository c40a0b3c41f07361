// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	firstPeerBackoff = 10 * time.Second
	maxPeerBackoff   = 10 * time.Minute
	// minRenewDelay is the lifetime of a rail whose backoff ended during its handshake.
	minRenewDelay = time.Second
)

// peerBackoffs tracks the peers with which a faster transport (shared memory or RDMA) has failed. Rails avoid
// it with exponential backoff. The zero value is ready to use.
type peerBackoffs struct {
	mu     sync.Mutex
	byPeer map[NodeID]peerBackoff
}

type peerBackoff struct {
	pause time.Duration
	until time.Time
}

// recordFailure records a failure and returns how long rails avoid the faster transport.
func (l *peerBackoffs) recordFailure(peer NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now, last := time.Now(), l.byPeer[peer]
	switch {
	case now.Before(last.until): // another rail of the same session has failed already
		return last.until.Sub(now)
	case now.Before(last.until.Add(last.pause)):
		last.pause = backoff.Double(last.pause, firstPeerBackoff, maxPeerBackoff)
	default:
		last.pause = firstPeerBackoff
	}
	last.until = now.Add(last.pause)
	if l.byPeer == nil {
		l.byPeer = map[NodeID]peerBackoff{}
	}
	l.byPeer[peer] = last
	return last.pause
}

// remaining returns how long rails to a peer still avoid the faster transport, or 0 if they try it.
func (l *peerBackoffs) remaining(peer NodeID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(0, time.Until(l.byPeer[peer].until))
}

// begin is called when both ends have agreed on a session. Probes need no renewal, because they end before any
// backoff does.
func (r *rail) begin(session uint64, server bool) {
	r.openBounceBuffer(session, server)
	if session <= helloReads {
		r.renewAfter(r.renewDelay)
	}
}

// renewAfter closes the rail after d, unless d is 0. Transfers resume on a new rail, which tries the faster transport
// again.
func (r *rail) renewAfter(d time.Duration) {
	if d <= 0 {
		return
	}
	afterFunc := r.afterFunc
	if afterFunc == nil {
		afterFunc = time.AfterFunc
	}
	if last := r.renewal.Swap(afterFunc(d, r.interrupt)); last != nil {
		last.Stop()
	}
}
