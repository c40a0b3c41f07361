// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// A member is done without for longer each time that it is lost, and for less again after
// good forwards.
func TestApartForLongerAndForLess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Group{quarantined: map[int]*quarantine{}}
		lose := func(want time.Duration) {
			t.Helper()
			g.quarantineFailed(1, errors.New("it broke"))
			if got := time.Until(g.quarantined[1].until); got != want {
				t.Errorf("done without for %v, want %v", got, want)
			}
		}
		forwards := func(n int) {
			for range n {
				g.recordSuccess(1)
				g.recordSuccess(2) // which was never lost
			}
		}
		lose(backoff.First)
		lose(2 * backoff.First)
		lose(4 * backoff.First)
		forwards(successesToHalve)
		lose(4 * backoff.First)
		forwards(successesToHalve - 1)
		lose(8 * backoff.First)
		forwards(4 * successesToHalve)
		if len(g.quarantined) > 0 {
			t.Errorf("%v of it is kept after %d good forwards", g.quarantined[1].length, 4*successesToHalve)
		}
		lose(backoff.First)
		for range 9 {
			g.quarantineFailed(1, errSlowLink)
		}
		lose(backoff.Max)
	})
}

// A member that is reached again after an outage is used after its probation. One on a slow link is not.
func TestReconnectedMemberIsUsedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Group{quarantined: map[int]*quarantine{}}
		g.quarantineFailed(1, errUnresponsive)
		g.quarantineFailed(2, errSlowLink)
		for member, want := range map[int]time.Duration{1: 500 * time.Millisecond, 2: backoff.First} {
			if g.reconnected(member); time.Until(g.quarantined[member].until) != want {
				t.Errorf("member %d is excluded for %v, want %v", member, time.Until(g.quarantined[member].until), want)
			}
		}
	})
}
