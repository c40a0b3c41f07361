// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// awaitState polls a state that follows real processes, and fails after two minutes.
func awaitState(t *testing.T, what string, isReached func() bool) {
	t.Helper()
	poll := backoff.Retry{First: 50 * time.Millisecond, Max: time.Second}
	for deadline := time.Now().Add(2 * time.Minute); !isReached(); poll.Wait(t.Context()) {
		if time.Now().After(deadline) {
			t.Fatalf("waited two minutes for %s", what)
		}
	}
}

// readOnlyNode returns the status of a cluster's only node.
func readOnlyNode(t *testing.T, conn *grpc.ClientConn) *pb.NodeStatus {
	t.Helper()
	list, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil || len(list.Nodes) != 1 {
		t.Fatalf("the nodes are %v (%v), want one", list, err)
	}
	return list.Nodes[0]
}

// hasContext reports whether a worker has a context on the stand-in's GPU.
func hasContext(t *testing.T, pc *torchtest.PC) bool {
	t.Helper()
	return strings.Contains(listContexts(t, pc), "python")
}

// listContexts returns a line with the GPU's UUID and the program for each context on the stand-in.
func listContexts(t *testing.T, pc *torchtest.PC) string {
	t.Helper()
	program := filepath.Join(filepath.Dir(pc.Python), "nvidia-smi")
	out, err := exec.CommandContext(t.Context(), program, "--query-compute-apps=gpu_uuid,process_name").Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// The agent beside a client has a context only to measure or compute, also while ComfyUI fills the GPU.
func TestGPUOfTheFirstPCOnPyTorch(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx3060 memory_mib=4096 context_mib=128")
	pc.AddToPath()
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	control := pb.NewControlClient(conn)
	cfg := testConfig(t.TempDir())
	cfg.Agent.BesideClient = true
	cfg.Agent.Torch.Python = pc.Python
	startAgentWith(t, "den", token(t, conn), cfg, func(a *Agent) { a.Config.Agent.Engine = "auto" })
	measured := readOnlyNode(t, conn).Record
	if len(measured.Devices) != 2 || len(pc.Calls("context")) != 1 {
		t.Fatalf("the devices are %v after the calls %v", measured.Devices, pc.Calls("context"))
	}
	awaitRest := func(when string) {
		t.Helper()
		awaitState(t, "the end of the context "+when, func() bool { return !hasContext(t, pc) })
		now := readOnlyNode(t, conn).Record
		isSame := func(a, b *pb.Device) bool { return proto.Equal(a, b) }
		if len(now.Lost) > 0 || !slices.EqualFunc(now.Devices, measured.Devices, isSame) {
			t.Fatalf("the node is %v %s, want the devices %v", now, when, measured.Devices)
		}
	}
	deploy := func() {
		t.Helper()
		if _, err := deployAs(t, conn, &pb.DeploymentSpec{Allocation: "cuda:0,*#cuda:0"}); err != nil {
			t.Fatal(err)
		}
	}
	compute := func() []byte {
		t.Helper()
		await(t, conn, "ready", ready)
		output, _, err := runForward(t, conn)
		if err != nil || !hasContext(t, pc) {
			t.Fatalf("the forward did not run on the GPU: %v", err)
		}
		return output
	}
	undeploy := func() {
		t.Helper()
		if _, err := control.Undeploy(t.Context(), &pb.UndeployRequest{Name: "demo"}); err != nil {
			t.Fatal(err)
		}
	}
	awaitRest("after measuring")
	loan := &pb.LendRequest{Node: "den", Device: "cuda:0", Restore: true}
	if _, err := control.Lend(t.Context(), loan); err != nil {
		t.Fatalf("cannot restore a loan of the released GPU: %v", err)
	}

	pc.Set("held_mib=700")
	deploy()
	want := compute()
	undeploy()
	awaitRest("after unloading")

	pc.Set("held_mib=3900")
	deploy()
	awaitState(t, "the report of the full GPU", func() bool {
		lost := readOnlyNode(t, conn).Record.Lost
		return len(lost) == 1 && strings.Contains(lost[0].Reason, "the GPU is full")
	})
	if calls := pc.Calls("context"); len(calls) != 2 {
		t.Errorf("the contexts are %v, want one for measuring and one for computing", calls)
	}
	pc.Set("held_mib=700")
	awaitState(t, "the GPU's return", func() bool { return len(readOnlyNode(t, conn).Record.Lost) == 0 })
	if !slices.Equal(compute(), want) {
		t.Error("the next worker's output is not bit-identical")
	}
	undeploy()
	awaitRest("after the GPU was full") // Its capacity must not count ComfyUI's memory as the driver's context.
}
