// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A ComfyUI on a Windows PC fills the GPU before the agent starts, before a load and during a run.
func TestGPUBesideComfyUIOnPyTorch(t *testing.T) {
	pc := torchtest.NewPC(t, "windows rtx3060 memory_mib=2048 context_mib=256 held_mib=1700 paging_slowdown=1")
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	control := pb.NewControlClient(conn)
	cfg := testConfig(t.TempDir())
	cfg.Agent.Engine, cfg.Agent.Torch.Python, cfg.Agent.Torch.PinnedMemory = "auto", pc.Python, "1MB"
	startAgentWith(t, "den", token(t, conn), cfg, withMeasurements)
	record := func() *pb.NodeRecord {
		nodes, err := control.ListNodes(t.Context(), &pb.ListNodesRequest{})
		if err != nil || len(nodes.Nodes) != 1 {
			t.Fatalf("%v, %v", nodes, err)
		}
		return nodes.Nodes[0].Record
	}
	if lost := record().Lost; len(lost) != 1 || !strings.Contains(lost[0].Reason, "the GPU is full") {
		t.Fatalf("the full GPU is reported as %v", lost)
	}

	pc.Set("held_mib=1400")
	poll := backoff.Retry{First: 10 * time.Millisecond, Max: 200 * time.Millisecond}
	for deadline := time.Now().Add(time.Minute); len(record().Lost) > 0; poll.Wait(t.Context()) {
		if time.Now().After(deadline) {
			t.Fatalf("the GPU is still not used: %v", record().Lost)
		}
	}
	node := record()
	gpu := node.Devices[len(node.Devices)-1]
	const capacity = uint64((2048 - 256) * tensor.MiB / 64 * 63)
	if gpu.MemoryTotalBytes != capacity || gpu.ReserveBytes != capacity/4 || gpu.PageableToDeviceBytesPerSecond == 0 || node.GetPinnedMemoryBytes() != 1e6 {
		t.Fatalf("a pinning budget of %d and %v", node.GetPinnedMemoryBytes(), gpu)
	}

	// Without room for the reserve, the load fails and names the cause.
	deploy := func() {
		if _, err := deployAs(t, conn, &pb.DeploymentSpec{Allocation: "cuda:0,*#cuda:0"}); err != nil {
			t.Fatal(err)
		}
	}
	deploy()
	await(t, conn, "the failure", func(s *pb.DeploymentStatus) bool { return strings.Contains(s.String(), "other programs hold") })
	pc.Set("held_mib=0")
	if _, err := control.Undeploy(t.Context(), &pb.UndeployRequest{Name: "demo"}); err != nil { // instead of waiting for the retry
		t.Fatal(err)
	}
	deploy()
	await(t, conn, "ready", ready)
	want, _, err := runForward(t, conn)
	if err != nil {
		t.Fatal(err)
	}
	lent, err := control.Lend(t.Context(), &pb.LendRequest{Node: "den", Device: strings.ToLower(gpu.Uuid), Restore: true})
	if err != nil || lent.Device != "cuda:0" {
		t.Fatalf("lending by UUID: %v, %v", lent, err)
	}

	pc.Set("held_mib=1900 paging_slowdown=4")
	for deadline := time.Now().Add(time.Minute); ; {
		got, stats, err := runForward(t, conn)
		if err != nil || !slices.Equal(got, want) || time.Now().After(deadline) {
			t.Fatalf("no report of the full GPU, or other bits, or: %v", err)
		}
		if strings.Contains(stats[0].GetFeedback().GetEvent(), "the GPU is full and the driver is paging") {
			break
		}
	}
}
