// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/transport"
)

// A member that takes long to begin a run holds up one forward, not each.
func TestLateMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Group{quarantined: map[int]*quarantine{}, changed: make(chan struct{})}
		p := &peer{group: g, member: 1, tried: true, runs: map[string]error{}, key: transport.RemoteKey{Bytes: 1}}
		g.peers = []*peer{p}
		gather := func(want bool, waits time.Duration) {
			t.Helper()
			began := time.Now()
			here, err := g.awaitMembers(t.Context(), &groupRun{id: "1"}, nil)
			if err != nil || here[1] != want || time.Since(began) != waits {
				t.Errorf("here %v after %v, %v; want %v after %v", here, time.Since(began), err, want, waits)
			}
		}
		gather(false, joinTimeout)
		gather(false, 0)
		p.runs["1"] = nil // it has begun
		gather(true, 0)
		p.cancelled = 1 // a forward was given up
		gather(false, joinTimeout)
	})
}
