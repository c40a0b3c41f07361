// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package problems

import (
	"strings"
	"testing"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestListAndCondition(t *testing.T) {
	now := time.Unix(1e9, 0)
	peers := map[string]*pb.NodeRecord{"den": {Name: "den", Address: "10.0.0.1:7800"}, "local": {Name: "local", Address: "10.0.0.2:7900"}}
	link := func(rate float64) *pb.LinkRecord {
		return &pb.LinkRecord{Peers: []*pb.PeerLink{{Node: "den", BytesPerSecond: rate}, {Node: "local", BytesPerSecond: 1e9}, {Node: "gone", BytesPerSecond: 1e9}}}
	}
	gpu := []*pb.SeenDevice{{Model: "RTX 3060", Reason: "no PyTorch", Blocked: true}}
	blocked := []*pb.Finding{{Severity: pb.Finding_BROKEN, Check: CheckPort, Text: "blocked"}}
	for name, tc := range map[string]struct {
		node            Node
		condition, text string
	}{
		"gigabit":        {Node{Record: &pb.NodeRecord{}, Link: link(110e6)}, "", ""},
		"slow":           {Node{Record: &pb.NodeRecord{}, Link: link(11.75e6)}, "", "slow link to den (94 Mbit/s)"},
		"unresponsive":   {Node{Record: &pb.NodeRecord{}, IsUnresponsive: true}, Unreachable, "does not answer at"},
		"blocked":        {Node{Record: &pb.NodeRecord{Problems: blocked}, IsUnresponsive: true}, Unreachable, "blocked"},
		"with a fix":     {Node{Record: &pb.NodeRecord{SeenDevices: gpu, Problems: []*pb.Finding{UnusedGPU("attic", gpu[0], "pip", true)}}}, GPUUnused, "restart distorch there: pip"},
		"second GPU":     {Node{Record: &pb.NodeRecord{Problems: []*pb.Finding{UnusedGPU("attic", gpu[0], "", false)}, Devices: []*pb.Device{{Kind: "cuda"}}}}, "", "no PyTorch"},
		"turned off":     {Node{Record: &pb.NodeRecord{SeenDevices: []*pb.SeenDevice{{Reason: "off"}}}}, "", ""},
		"owner":          {Node{Record: &pb.NodeRecord{Pause: &pb.NodePause{Cause: "owner"}}}, Paused, "`distorch resume` on attic"},
		"game":           {Node{Record: &pb.NodeRecord{Pause: &pb.NodePause{Cause: "gpu_busy", Detail: "a game"}, Lost: []*pb.LostDevice{{}}}}, Paused, "paused: a game"},
		"moved":          {Node{Record: &pb.NodeRecord{PreviousAddress: "10.0.0.9:7800", AddressChangedUnix: 1e9 - 60}}, "", "from 10.0.0.9:7800 to 10.0.0.2:7800"},
		"moved long ago": {Node{Record: &pb.NodeRecord{PreviousAddress: "10.0.0.9:7800", AddressChangedUnix: 1e9 - 1e5}}, "", ""},
	} {
		n := tc.node
		n.Record.Name, n.Record.Address, n.Peer = "attic", "10.0.0.2:7800", func(id string) *pb.NodeRecord { return peers[id] }
		all := List(n, now)
		if got := Condition(n.Record, all); got != tc.condition || len(all) != min(1, len(tc.text)) || len(all) > 0 && !strings.Contains(all[0].Text+all[0].Mend, tc.text) {
			t.Errorf("%s: condition %q and %v, want %q and %q", name, got, all, tc.condition, tc.text)
		}
	}
}
