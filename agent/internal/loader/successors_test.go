// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package loader

import (
	"context"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Each device keeps its weights through all changes between a group and replicas on one node.
func TestDevicesKeepTheirWeights(t *testing.T) {
	on := func(device, reportedAs string) *pb.Stage {
		return &pb.Stage{Node: "a", Device: device, Blocks: 8, OnDemand: reportedAs != "", ReportedAs: reportedAs}
	}
	group := on("0", "")
	group.Members = []*pb.Member{{Node: "a", Device: "0"}, {Node: "a", Device: "1"}}
	elsewhere := &pb.Stage{Node: "b", Blocks: 8, OnDemand: true}
	weights, loads, duringLoad := map[string]*stage.Stage{}, 0, func() {}
	f := New(Config{
		NodeID: "a", Log: slog.New(slog.DiscardHandler),
		Report: func(context.Context, *pb.Plan, *pb.Observed) {}, Withdraw: func(context.Context, string) {},
		Load: func(ctx context.Context, h *Deployment) error {
			if duringLoad(); ctx.Err() != nil {
				t.Fatalf("epoch %d: the takeover was cancelled", h.Plan.Epoch)
			}
			seats := OwnSeats(h.Plan, "a", "")
			previous := h.HandOver(seats)
			for i, s := range seats {
				if h.Inherit(previous, i).Previous != weights[s.Device] {
					t.Fatalf("epoch %d: device %s does not get its previous stage", h.Plan.Epoch, s.Device)
				}
				weights[s.Device] = &stage.Stage{}
				h.Stages, h.Seats, loads = append(h.Stages, &retired{weights[s.Device]}), append(h.Seats, s), loads+1
			}
			return nil
		},
	})
	update := func(epoch uint64, stages ...*pb.Stage) {
		f.Update(store.Change[*pb.Plan]{Entries: []store.Entry[*pb.Plan]{{Value: &pb.Plan{Deployment: "d", Epoch: epoch, Stages: stages}}}})
	}
	for _, step := range []struct {
		name   string
		epoch  uint64
		stages []*pb.Stage
		loads  int
	}{
		{"a group", 1, []*pb.Stage{group}, 2},
		{"a larger size", 2, []*pb.Stage{group}, 2},
		{"replicas", 3, []*pb.Stage{on("0", ""), elsewhere, on("1", "d~1")}, 2},
		{"a replica is renumbered", 3, []*pb.Stage{on("0", ""), on("1", "d~1")}, 1},
		{"a replica is added", 3, []*pb.Stage{on("0", ""), on("1", "d~1"), elsewhere}, 0},
		{"the devices swap roles", 4, []*pb.Stage{on("1", ""), on("0", "d~0")}, 2},
		{"a group again", 5, []*pb.Stage{group}, 2},
	} {
		loads = 0
		update(step.epoch, step.stages...)
		if f.converge(t.Context()); loads != step.loads {
			t.Errorf("%s: %d stages were loaded, want %d", step.name, loads, step.loads)
		}
	}
	update(6, group)
	duringLoad = func() { update(7, group) }
	f.converge(t.Context())
	if f.converge(t.Context()); len(f.loaded) != 1 || f.loaded["d"].Plan.Epoch != 7 {
		t.Errorf("loaded in the end: %v", f.loaded)
	}
}
