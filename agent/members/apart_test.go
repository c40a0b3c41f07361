// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/backoff"
)

// A member is done without for longer each time that it is lost, and for less again after
// good forwards.
func TestApartForLongerAndForLess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Group{apart: map[int]*apart{}}
		lose := func(want time.Duration) {
			t.Helper()
			g.without(1, errors.New("it broke"))
			if got := time.Until(g.apart[1].until); got != want {
				t.Errorf("done without for %v, want %v", got, want)
			}
		}
		forwards := func(n int) {
			for range n {
				g.with(1)
				g.with(2) // which was never lost
			}
		}
		lose(backoff.First)
		lose(2 * backoff.First)
		lose(4 * backoff.First)
		forwards(goodAgain)
		lose(4 * backoff.First)
		forwards(goodAgain - 1)
		lose(8 * backoff.First)
		forwards(4 * goodAgain)
		if len(g.apart) > 0 {
			t.Errorf("%v of it is kept after %d good forwards", g.apart[1].length, 4*goodAgain)
		}
		lose(backoff.First)
		for range 9 {
			g.without(1, errSlowLink)
		}
		lose(backoff.Max)
	})
}

// A member that is reached again after an outage is used after its probation. One on a slow link is not.
func TestReconnectedMemberIsUsedSoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &Group{apart: map[int]*apart{}}
		g.without(1, errSilent)
		g.without(2, errSlowLink)
		for member, want := range map[int]time.Duration{1: 500 * time.Millisecond, 2: backoff.First} {
			if g.reconnected(member); time.Until(g.apart[member].until) != want {
				t.Errorf("member %d is excluded for %v, want %v", member, time.Until(g.apart[member].until), want)
			}
		}
	})
}
