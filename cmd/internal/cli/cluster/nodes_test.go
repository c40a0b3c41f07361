// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestLeaseThatEnds: the last second of a lease is no whole one.
func TestLeaseThatEnds(t *testing.T) {
	for left, want := range map[float64]string{17: "20 s", 7: "7 of 20 s", 0: "0 of 20 s"} {
		if cells := newLivenessView(&pb.NodeSigns{LeaseSeconds: 20, LeaseLeftSeconds: left}).cells(); cells[0] != want {
			t.Errorf("%v s left: %q, want %q", left, cells[0], want)
		}
	}
}
