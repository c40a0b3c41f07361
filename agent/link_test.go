// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"fmt"
	"slices"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Two agents of one host pass bytes in its memory: their network is no faster for it.
func TestNICIsNotMemory(t *testing.T) {
	l := links{record: &pb.LinkRecord{}, sameHost: map[string]bool{"here": true}}
	for _, step := range []struct {
		peer       string
		rate, want float64
	}{{"here", 9e9, 9e9}, {"far", 1e8, 1e8}, {"farther", 2e8, 2e8}, {"here", 8e9, 2e8}} {
		l.put(&pb.PeerLink{Node: step.peer, BytesPerSecond: step.rate})
		if got := l.record.NicBytesPerSecond; got != step.want {
			t.Errorf("after %s: %g B/s, want %g", step.peer, got, step.want)
		}
	}
}

func TestNoNodeIsThePeerOfAllOthers(t *testing.T) {
	var all []*pb.NodeRecord
	for i := range 3 * maxPeers {
		all = append(all, &pb.NodeRecord{Id: fmt.Sprintf("n%02d", i)})
	}
	chosen := map[string]int{}
	for i, self := range all {
		for _, peer := range choosePeers(slices.Delete(slices.Clone(all), i, i+1), self.Id) {
			chosen[peer.Id]++
		}
	}
	for _, r := range all {
		if chosen[r.Id] != maxPeers {
			t.Errorf("%d nodes measure their link to %s, want %d", chosen[r.Id], r.Id, maxPeers)
		}
	}
}
