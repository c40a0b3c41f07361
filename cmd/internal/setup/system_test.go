// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func newLocalSystem(t *testing.T) *localSystem {
	t.Setenv("DISTORCH_DATA_DIR", t.TempDir())
	cfg, err := config.Load(nil, "")
	requireEqual(t, "error", err, nil)
	s := &localSystem{Options: Options{Config: cfg, Log: slog.New(slog.DiscardHandler)}}
	os.MkdirAll(s.folder(), 0o700)
	return s
}

func TestChildGetsComfyUIsSettings(t *testing.T) {
	t.Setenv("DISTORCH_LOG_LEVEL", "debug")
	s := newLocalSystem(t)
	comfyUI := &ComfyUI{Python: "py", Dir: t.TempDir(), URL: "http://127.0.0.1:8190"}
	cmd := s.buildCommand(t.Context(), childSpec{role: flow.Second, comfyUI: comfyUI})
	requireEqual(t, "arguments", strings.Join(cmd.Args[1:], " "), "agent --comfyui= --data-dir "+s.Config.DataDir)
	file := filepath.Join(s.folder(), modelPathsFile)
	for _, want := range []string{"AGENT_TORCH_PYTHON=py", "AGENT_AUTO_PAUSE_COMFY_PORT=8190", "LOG_LEVEL=debug", "MODELS_PATH_FILES=" + file} {
		requireEqual(t, want, slices.Contains(cmd.Environ(), "DISTORCH_"+want), true)
	}
}

func TestOnlyTheFirstPCIsBesideAClient(t *testing.T) {
	s := newLocalSystem(t)
	for role, want := range map[flow.Role]bool{flow.First: true, flow.Second: false} {
		cmd := s.buildCommand(t.Context(), childSpec{role: role, comfyUI: &ComfyUI{Dir: t.TempDir()}})
		requireEqual(t, string(role), slices.Contains(cmd.Environ(), "DISTORCH_AGENT_BESIDE_CLIENT=true"), want)
	}
}

func TestChildThatCannotStart(t *testing.T) {
	t.Setenv("DISTORCH_AGENT_LISTEN", "127.0.0.1:0")
	s := newLocalSystem(t)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	requireEqual(t, "error", err, nil)
	defer listener.Close()
	for address, want := range map[string]string{listener.Addr().String(): "is taken", "127.0.0.1:0": "Cannot start"} {
		s.Config.Agent.Listen = address
		if exit := s.runChild(t.Context(), childSpec{role: flow.Second}); exit.reason != exitBlocked || !strings.Contains(exit.problem.What, want) {
			t.Errorf("want %q, got %+v", want, exit)
		}
	}
}

func TestRunningDaemonPreventsRemoval(t *testing.T) {
	s := newLocalSystem(t)
	lock, err := store.Lock(filepath.Join(s.Config.DataDir, "agent.lock"))
	requireEqual(t, "error", err, nil)
	if _, err := ListCreated(t.Context(), s.Options); err == nil || !strings.Contains(err.Error(), "stop it first") {
		t.Errorf("error: %v", err)
	}
	lock.Close()
	requireEqual(t, "external after its end", s.findExternal(), "")
}

func TestCopyProgram(t *testing.T) {
	source, target := filepath.Join(t.TempDir(), "new"), filepath.Join(t.TempDir(), "folder", "copy")
	prefix := strings.Repeat("x", 1<<20)
	for _, content := range []string{prefix, prefix + "1", prefix + "2"} {
		os.WriteFile(source, []byte(content), 0o600)
		requireEqual(t, "error", copyProgram(source, target), nil)
		before, _ := os.Stat(target)
		requireEqual(t, "error", copyProgram(source, target), nil)
		requireEqual(t, "a missing source fails", copyProgram(source+"x", target) != nil, true)
		after, _ := os.Stat(target)
		got, _ := os.ReadFile(target)
		requireEqual(t, "copied once", string(got) == content && os.SameFile(before, after), true)
		requireEqual(t, "files", len(listNames(filepath.Dir(target))), 1)
	}
}

func TestNodeRecordsDecideTheScreen(t *testing.T) {
	unreachable := []*pb.Finding{{Severity: pb.Finding_BROKEN, Check: problems.CheckPort, Text: "port 7800 is closed"}}
	for _, tc := range []struct {
		attic         *pb.NodeRecord
		onDen, onSelf screen.State
		text          string
	}{
		{&pb.NodeRecord{Version: "0.2"}, screen.Ready, screen.Ready, "this PC has 0.2"},
		{&pb.NodeRecord{Pid: 7}, screen.Ready, screen.Starting, ""},
		{&pb.NodeRecord{Problems: unreachable}, screen.Waiting, screen.Failed, "port 7800 is closed"},
		{&pb.NodeRecord{Pause: &pb.NodePause{Cause: "gpu_busy", Detail: "a game runs"}}, screen.Waiting, screen.Paused, "while a game runs"},
	} {
		tc.attic.Name = "attic"
		list := &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: &pb.NodeRecord{Name: "den"}}, {Record: tc.attic, Problems: tc.attic.Problems}}}
		den := flow.Describe(flow.Facts{Role: flow.First, Child: flow.Child{Cluster: summariseCluster(list, "den", 0)}})
		attic := flow.Describe(flow.Facts{Role: flow.Second, IsWindows: true, Child: flow.Child{Cluster: summariseCluster(list, "attic", 0)}})
		requireEqual(t, "firewall button", flow.Offers(attic, flow.AllowFirewall), tc.onSelf == screen.Failed)
		if den.State != tc.onDen || attic.State != tc.onSelf || !strings.Contains(fmt.Sprint(attic), tc.text) {
			t.Errorf("%v:\nden   %v\nattic %v", tc.attic, den, attic)
		}
	}
}

// Protocol 1 is that of 1a1024b5d. Such a PC reports no ComfyUI, but its fix is the upgrade.
func TestScreenNamesThePCOfThePreviousRelease(t *testing.T) {
	old := &pb.NodeRecord{Name: "attic", Version: "0.1", ProtocolMin: 1, ProtocolMax: 1}
	attic := &pb.NodeStatus{Record: old, Problems: problems.List(problems.Node{Record: old}, time.Now())}
	den := &pb.NodeStatus{Record: &pb.NodeRecord{Name: "den", Version: "0.2"}}
	loft := &pb.NodeStatus{Record: &pb.NodeRecord{Name: "loft", Version: "0.2", DirectJobs: &pb.DirectJobs{HasCommand: true, Clients: []string{clientName}}}}
	for text, nodes := range map[string][]*pb.NodeStatus{"ComfyUI works as usual meanwhile.": {den, attic}, "Press Run as usual.": {den, attic, loft}} {
		cluster := summariseCluster(&pb.ListNodesResponse{Nodes: nodes}, "den", 0)
		s := flow.Describe(flow.Facts{Role: flow.First, HasPeers: true, Child: flow.Child{Cluster: cluster}})
		requireEqual(t, "the text", s.Text, text)
		requireEqual(t, "the pairing", flow.Offers(s, flow.RemovePC+":attic"), true)
		if len(s.Problems) != 1 || !strings.HasPrefix(s.Problems[0].What, "attic has distorch 0.1") || s.Problems[0].Fix != flow.UpdateFix {
			t.Errorf("got the problems %+v, want one with the fix", s.Problems)
		}
	}
}

func TestBothScreensNameAFullGPU(t *testing.T) {
	full := []*pb.Finding{problems.FullGPU("attic", "cuda:0", 11<<30, 5<<30)}
	attic := &pb.NodeStatus{Record: &pb.NodeRecord{Name: "attic", Devices: []*pb.Device{{Kind: "cuda"}}}, Problems: full}
	list := &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: &pb.NodeRecord{Name: "den"}}, attic}}
	for name, role := range map[string]flow.Role{"den": flow.First, "attic": flow.Second} {
		shown := flow.Describe(flow.Facts{Role: role, Child: flow.Child{Cluster: summariseCluster(list, name, 0)}}).Problems
		if len(shown) != 1 || shown[0].What != full[0].Text || shown[0].Fix != full[0].Mend {
			t.Errorf("%s shows the problems %v, want %v", name, shown, full)
		}
	}
}

func TestFindTorchVersion(t *testing.T) {
	record := &pb.NodeRecord{Devices: []*pb.Device{{NumericsClasses: []string{"native/f32", "torch/2.9.1+cu130/RTX/bf16/flash"}}}}
	requireEqual(t, "version", findTorchVersion(&pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: record}}}), "2.9.1+cu130")
	record.Devices[0].Kernels = []*pb.KernelTrial{{Library: "torch"}, {Library: "comfy-kitchen-0.2.40-cuda"}}
	requireEqual(t, "comfy-kitchen", findKitchenVersion(&pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: record}}}), "0.2.40")
	requireEqual(t, "without nodes", findTorchVersion(nil), "")
}

func TestVersionsWaitForTheFirstNode(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		for pollsNeeded, want := range map[int]int{10: 1, 1000: 0} {
			polls := 0
			nodes, _ := awaitFirstNode(pc.ctx, func() (*pb.ListNodesResponse, error) {
				polls++
				return &pb.ListNodesResponse{Nodes: make([]*pb.NodeStatus, polls/pollsNeeded)}, nil
			})
			requireEqual(t, "nodes", len(nodes.Nodes), want)
		}
	})
}

func TestUnresponsivePCIsAbsent(t *testing.T) {
	requireEqual(t, "absent", summariseNode(&pb.NodeStatus{Signs: &pb.NodeSigns{Heartbeat: "silent"}}).IsAbsent, true)
}
