// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

type versionedControl struct{ Control }

func (versionedControl) ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: &pb.NodeRecord{
		Name: "attic", Version: "0.2.0", PinnedMemoryBytes: new(uint64(0)),
		Devices:     []*pb.Device{{Name: "cpu"}, {Name: "cuda:0", HostToDeviceBytesPerSecond: 13e9, DeviceToHostBytesPerSecond: 12e9}},
		SeenDevices: []*pb.SeenDevice{{UsedAs: "cuda:0", DriverVersion: "580.65"}},
	}}}}, nil
}

func TestNodesHaveVersionsAndSlotRates(t *testing.T) {
	r := newRig(t, func(c *Config) { c.Control = versionedControl{c.Control} })
	var list struct{ Nodes []nodeView }
	if err := json.Unmarshal(r.do("all", "GET", "/v1/nodes", nil).body, &list); err != nil {
		t.Fatal(err)
	}
	if n := list.Nodes[0]; n.Version != "0.2.0" || n.Devices[0].Driver != "" || n.Devices[1].Driver != "580.65" {
		t.Errorf("the node is %+v", n)
	}
	if n := list.Nodes[0]; n.Devices[1].SlotRate != 12e9 || n.PinnableBytes == nil || *n.PinnableBytes != 0 {
		t.Errorf("the node is %+v, want the slower direction's rate and no pinnable RAM", n)
	}
}
