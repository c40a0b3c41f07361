// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// smallGPU is a machine whose card holds a part of the demo.
func smallGPU(t *testing.T, memory config.Bytes) *config.Config {
	cfg := testConfig(t.TempDir())
	cfg.Agent.Memory, cfg.Agent.Donate = memory, "none"
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 14e6, H2D: 4e8}}
	return cfg
}

// singleGPUOutput is the demo's by layers, where one node has it.
func singleGPUOutput(t *testing.T, conn *grpc.ClientConn) []byte {
	t.Helper()
	deploySplit(t, conn, "layers")
	await(t, conn, "the demo on one card", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	return want
}

// streams says whether a plan has two members, each with blocks in its own kind of tier. Which
// node leads follows from measured links.
func streams(p *pb.Plan, kinds ...pb.BlockTier_Kind) bool {
	seats := store.Seats(p)
	return len(p.GetStages()) == 1 && len(seats) == 2 && !slices.ContainsFunc(seats, func(s store.Seat) bool {
		return !slices.ContainsFunc(s.Tiers, func(x *pb.BlockTier) bool { return x.Kind == kinds[s.Member] })
	})
}

// requireBothMembers fails unless two members make the picture.
func requireBothMembers(t *testing.T, conn *grpc.ClientConn, want []byte) {
	t.Helper()
	got, stats, err := runForward(t, conn)
	if err != nil || !bytes.Equal(got, want) {
		t.Fatalf("other bits than one device's, or %v", err)
	}
	if m := stats[0].GetMembers(); len(m) != 2 || m[0].GetShare() == 0 || m[1].GetShare() == 0 {
		t.Errorf("members say %v", m)
	}
}

// Members whose cards do not hold the model stream the rest, from RAM and from disk.
func TestMembersStream(t *testing.T) { simulate(t, testMembersStream) }

func testMembersStream(t *testing.T) {
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	const memory = 112e6 // for the blocks that a further member streams, too little for those of the first
	startAgentWith(t, "a", token(t, conn), smallGPU(t, memory))
	want := singleGPUOutput(t, conn)
	startAgentWith(t, "b", token(t, conn), smallGPU(t, memory))
	deploySplit(t, conn, "tokens")
	await(t, conn, "members that stream", func(s *pb.DeploymentStatus) bool {
		return s.Ready && streams(s.Plan, pb.BlockTier_DISK, pb.BlockTier_RAM)
	})
	requireBothMembers(t, conn, want)
}

// Members without RAM or a file keep blocks on other nodes, and on the one that is left when the
// further member's is lost.
func TestMembersBorrow(t *testing.T) { simulate(t, testMembersBorrow) }

func testMembersBorrow(t *testing.T) {
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	donors := map[string]*process{}
	for _, name := range []string{"c", "d"} {
		cfg := testConfig(t.TempDir())
		cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 2e6}} // which holds no block, and keeps its processor out
		donors[name] = startAgentWith(t, name, token(t, conn), cfg)
	}
	if _, err := deployAs(t, conn, &pb.DeploymentSpec{Allocation: "c/cpu,*#c/cpu"}); err != nil {
		t.Fatal(err)
	}
	await(t, conn, "the demo on one processor", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"a", "b"} {
		cfg := smallGPU(t, 115.4e6) // enough for blocks on their way to a leader, too little for those of the other
		cfg.Models.Dirs, cfg.Agent.Devices[0].Memory = nil, 9e6
		startAgentWith(t, name, token(t, conn), cfg)
	}
	deploySplit(t, conn, "tokens")
	borrow := func(s *pb.DeploymentStatus) bool {
		return s.Ready && streams(s.Plan, pb.BlockTier_REMOTE, pb.BlockTier_REMOTE)
	}
	first := await(t, conn, "members that borrow", borrow)
	requireBothMembers(t, conn, want)

	tiers := first.Plan.Stages[0].Members[1].Tiers
	lost := tiers[slices.IndexFunc(tiers, func(x *pb.BlockTier) bool { return x.Kind == pb.BlockTier_REMOTE })].NodeName
	forward := namedForwards(t, conn, "picture")
	donors[lost].stop()
	if got, err := forward(0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("as the donor is lost: other bits, or %v", err)
	}
	await(t, conn, "a plan without "+lost, func(s *pb.DeploymentStatus) bool {
		return s.Plan.GetEpoch() > first.Plan.Epoch && borrow(s) && !slices.ContainsFunc(store.Seats(s.Plan), func(s store.Seat) bool {
			return slices.ContainsFunc(s.Tiers, func(x *pb.BlockTier) bool { return x.NodeName == lost })
		})
	})
	requireBothMembers(t, conn, want)
}
