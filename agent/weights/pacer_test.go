// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"testing"
	"time"
)

func TestPacerFillsAnIdleLinkAndYields(t *testing.T) {
	for _, link := range []struct{ bytesPerSecond, roundTrip float64 }{{2.5e6, 0.005}, {125e6, 0.0003}, {12e6, 0.08}} {
		var p pacer
		// run returns the share of the link and the seconds of data in flight, with others seconds of other data queued.
		run := func(others float64, isBusy bool) (share, inFlight float64) {
			for range 100 {
				n := p.readBytes()
				inFlight = readsPerPeer * float64(n) / link.bytesPerSecond
				took := others + max(inFlight, link.roundTrip+inFlight/readsPerPeer)
				p.observe(n, time.Duration(took*1e9), isBusy)
				share = inFlight / took
			}
			return share, inFlight
		}
		if share, inFlight := run(0, false); share < 0.99 || inFlight > 2*link.roundTrip+0.025 {
			t.Errorf("%v, idle: %.2f of the link, with %.3f s in flight", link, share, inFlight)
		}
		if _, inFlight := run(0, true); inFlight > link.roundTrip+0.006 {
			t.Errorf("%v, during a run: a forward waits for %.3f s of data", link, inFlight)
		}
		if share, _ := run(0.2, false); share > 0.05 {
			t.Errorf("%v, beside other traffic: %.2f of the link", link, share)
		}
		if share, _ := run(0, false); share < 0.99 {
			t.Errorf("%v, idle again: %.2f of the link", link, share)
		}
	}
}
