// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"testing"
	"testing/synctest"
	"time"
)

// What has failed is tried again after a pause, which doubles while it fails at once, and
// begins again after a time that was well.
func TestLapses(t *testing.T) {
	parallel(t)
	synctest.Test(t, func(t *testing.T) {
		var l peerBackoffs
		if l.remaining("a") != 0 {
			t.Error("nothing has failed")
		}
		for _, step := range []struct{ after, want time.Duration }{
			{0, firstPeerBackoff},
			{firstPeerBackoff / 2, firstPeerBackoff / 2}, // another rail
			{firstPeerBackoff / 2, 2 * firstPeerBackoff},
			{2 * firstPeerBackoff, 4 * firstPeerBackoff},
			{time.Hour, firstPeerBackoff},
		} {
			<-time.After(step.after)
			if got := l.recordFailure("a"); got != step.want || l.remaining("a") != step.want {
				t.Errorf("%v after the one before: %v, want %v", step.after, got, step.want)
			}
		}
		for range 20 {
			<-time.After(l.remaining("a"))
			l.recordFailure("a")
		}
		if got := l.remaining("a"); got != maxPeerBackoff {
			t.Errorf("in the end %v", got)
		}
		if l.remaining("b") != 0 {
			t.Error("another peer pays for it")
		}
	})
}
