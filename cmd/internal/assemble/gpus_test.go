// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// startMachine starts a cluster of one machine whose Python sees cards that nothing
// else shows. Nothing is said of its devices.
func startMachine(t *testing.T, memory config.Bytes, cards []engine.DeviceID, options ...func(*Agent)) (*grpc.ClientConn, *pb.NodeRecord) {
	t.Helper()
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	cfg.Agent.Memory, cfg.Agent.Engine, cfg.Agent.Torch.Python = memory, "auto", torchtest.CardsPython(t, cards...)
	startAgentWith(t, "den", token(t, conn), cfg, options...)
	nodes, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil || len(nodes.Nodes) != 1 {
		t.Fatalf("%v, %v", nodes, err)
	}
	return conn, nodes.Nodes[0].Record
}

// machineRun is such a machine and a picture that it made.
type machineRun struct {
	node    *pb.NodeRecord
	stage   *pb.Stage
	stats   *pb.StageStats
	picture []byte
}

func tryMachine(t *testing.T, memory config.Bytes, card engine.DeviceID) machineRun {
	t.Helper()
	conn, node := startMachine(t, memory, []engine.DeviceID{card})
	if _, err := deployAs(t, conn, &pb.DeploymentSpec{}); err != nil {
		t.Fatal(err)
	}
	s := await(t, conn, "ready", ready)
	out, stats, err := runForward(t, conn)
	if err != nil || len(stats) != 1 {
		t.Fatalf("%d stages, %v", len(stats), err)
	}
	if s.Plan.Stages[0].Device != string(card) {
		t.Errorf("%s computes", s.Plan.Stages[0].Device)
	}
	return machineRun{node, s.Plan.Stages[0], stats[0], out}
}

// A Mac's GPU has the machine's RAM, which is counted once. What does not fit comes
// from the disk, with the same bits.
func TestMacOnPyTorch(t *testing.T) {
	const ample, overhead = 2e9, 96e6
	large := tryMachine(t, ample, torchtest.MPS)
	at := slices.IndexFunc(large.node.Devices, func(d *pb.Device) bool { return d.Name == string(torchtest.MPS) })
	if at < 0 {
		t.Fatal("it has no GPU")
	}
	if d := large.node.Devices[at]; !d.Unified || !d.Apart || d.Overlaps || d.MemoryAllocatableBytes == 0 || d.MemoryAllocatableBytes > ample {
		t.Errorf("%v", d)
	}
	if large.node.HostBusBytesPerSecond != 0 || len(large.stage.Tiers) != 0 {
		t.Errorf("%v; %v", large.node, large.stage)
	}
	if large.stats.HostPeakBytes <= large.stats.AccountPeakBytes {
		t.Errorf("the card took %d bytes, and all that computes in RAM %d", large.stats.AccountPeakBytes, large.stats.HostPeakBytes)
	}
	most := large.stats.HostPeakBytes * 9 / 10
	small := tryMachine(t, overhead+config.Bytes(most), torchtest.MPS)
	if len(small.stage.Tiers) == 0 || small.stage.Tiers[0].Kind != pb.BlockTier_DISK {
		t.Errorf("blocks rest in %v", small.stage.Tiers)
	}
	if small.stats.HostPeakBytes > most {
		t.Errorf("%d bytes of RAM were taken of %d", small.stats.HostPeakBytes, most)
	}
	if !slices.Equal(small.picture, large.picture) {
		t.Error("less memory gives other bits")
	}
}

// Two cards that share the way from RAM say so.
func TestSharedBusOnPyTorch(t *testing.T) {
	_, n := startMachine(t, 2e9, []engine.DeviceID{torchtest.Bus0, torchtest.Bus1}, withMeasurements)
	alone := 0.0
	for _, d := range n.Devices {
		alone += d.HostToDeviceBytesPerSecond
	}
	if bus := n.HostBusBytesPerSecond; bus <= 0 || bus >= alone {
		t.Errorf("%g bytes/s to both at a time, %g to each alone together", bus, alone)
	}
}
