// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package donor

import (
	"sync"
	"testing"

	"google.golang.org/grpc/connectivity"
)

// The network comes back after the claim's first dial has failed.
func TestClaimOutlastsAFailedDial(t *testing.T) { simulate(t, testClaimOutlastsAFailedDial) }

func testClaimOutlastsAFailedDial(t *testing.T) {
	d := newDonor(t, listen(t, "127.0.0.1:0"), 1<<20, 0, 2)
	d.Plans(plan(4, 1))
	network := &cables{pull: true}
	o := owner(t, network, 1)
	conn, err := o.cfg.Transport.Dial(d.addr, "b")
	if err != nil {
		t.Fatal(err)
	}
	var repair sync.WaitGroup
	repair.Go(func() {
		for s := conn.GetState(); s != connectivity.TransientFailure && conn.WaitForStateChange(t.Context(), s); {
			s = conn.GetState()
		}
		network.cut(false)
	})
	claim(t, o, want(d, 4, 100)).Close()
	repair.Wait()
}
