// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// idleComfyUIRig is a homeRig whose PC has its own ComfyUI, and an empty GPU.
type idleComfyUIRig struct {
	*homeRig
	comfyUI *ownComfyUI
	lister  *webClient
	hasGame atomic.Bool // The GPU stays full when ComfyUI unloads.
}

func newIdleComfyUIRig(t *testing.T, server string, change func(*sharedPC)) *idleComfyUIRig {
	r := &idleComfyUIRig{}
	r.comfyUI = startOwnComfyUI(t, server, func() {
		time.AfterFunc(3*time.Second, func() { r.attic.isHeld.Store(r.hasGame.Load()) })
	})
	r.homeRig = newHomeRig(t, func(pc *sharedPC) {
		pc.config.Agent.AutoPauseComfyPort = r.comfyUI.port
		change(pc)
	})
	r.lister = newWebClient(t, r.conn, "lister")
	r.unloadModel()
	return r
}

// unloadModel waits for the idle model's timeout.
func (r *idleComfyUIRig) unloadModel() {
	r.Helper()
	r.endImage()
	r.expectAfter(4*time.Minute, "", true)
}

// expect checks the number of requests to ComfyUI so far, and whether the node reports a full GPU.
func (r *idleComfyUIRig) expect(unloads int32, isFull bool) {
	r.Helper()
	listed := readOnlyNode(r.T, r.conn).Problems
	isReported := slices.ContainsFunc(listed, func(f *pb.Finding) bool {
		return f.Check == problems.CheckFullGPU && strings.Contains(f.Text, "of the GPU sim:0 on attic")
	})
	if got := r.comfyUI.unloads.Load(); got != unloads || isReported != isFull {
		r.Fatalf("%d requests to unload and the problems %v, want %d and a full GPU: %v", got, listed, unloads, isFull)
	}
	node := r.lister.json("GET", "/v1/nodes", nil)["nodes"].([]any)[0].(map[string]any)
	devices := node["devices"].([]any)
	if slices.ContainsFunc(devices, func(d any) bool { return d.(map[string]any)["full"] == true }) != isFull {
		r.Fatalf("the endpoint lists the devices %v, want a full one: %v", devices, isFull)
	}
}

func TestIdleComfyUIUnloadsOnlyForALoad(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newIdleComfyUIRig(t, comfyUIServer, func(*sharedPC) {})
		for prompt := range int32(2) {
			r.attic.isHeld.Store(true)
			r.expectAfter(10*time.Minute, "", true)
			r.expect(prompt, false)
			r.expectStepOn("attic")
			if r.attic.isHeld.Load() {
				t.Fatal("the load did not wait for ComfyUI's memory")
			}
			r.expect(prompt+1, false)
			r.unloadModel()
		}
	})
}

func TestGPUThatStaysFullIsAProblem(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newIdleComfyUIRig(t, comfyUIServer, func(*sharedPC) {})
		r.hasGame.Store(true)
		r.attic.isHeld.Store(true)
		r.expectStepOn("attic")
		r.expect(1, true)
		r.unloadModel()
		r.expect(1, true)
		r.attic.isHeld.Store(false)
		backoff.Sleep(t.Context(), 10*time.Second)
		r.expect(1, false)
	})
}

func TestBusyComfyUIUnloadsAfterItsQueue(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newIdleComfyUIRig(t, comfyUIServer, func(pc *sharedPC) { pc.config.Agent.AutoPause = false })
		r.comfyUI.prompts.Store(1)
		r.attic.isHeld.Store(true)
		r.expectStepOn("attic")
		backoff.Sleep(t.Context(), 10*time.Second)
		r.expect(0, true)
		r.comfyUI.prompts.Store(0)
		r.expectStepOn("attic")
		backoff.Sleep(t.Context(), 20*time.Second)
		r.expect(1, false)
	})
}

func TestServersThatAreNotAskedToUnload(t *testing.T) {
	for name, tc := range map[string]struct {
		server string
		change func(*sharedPC)
		isFull bool
	}{
		"another server": {"a coordinator", func(*sharedPC) {}, true},
		"turned off":     {comfyUIServer, func(pc *sharedPC) { pc.config.Agent.UnloadComfyUI = false }, true},
		"a client":       {comfyUIServer, func(pc *sharedPC) { pc.config.Agent.BesideClient = true }, false},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newIdleComfyUIRig(t, tc.server, tc.change)
				r.attic.isHeld.Store(true)
				r.expectStepOn("attic")
				backoff.Sleep(t.Context(), 10*time.Second)
				r.expect(0, tc.isFull)
			})
		})
	}
}

// The owner's ComfyUI fills the GPU before the agent starts, and again before a load.
func TestGPUOfTheSecondPCOnPyTorch(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx3060 memory_mib=2048 context_mib=256 held_mib=1700")
	comfyUI := startOwnComfyUI(t, comfyUIServer, func() { pc.Set("held_mib=0") })
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	cfg := testConfig(t.TempDir())
	cfg.Agent.AutoPauseComfyPort = comfyUI.port
	cfg.Agent.Torch.Python = pc.Python
	startAgentWith(t, "attic", token(t, conn), cfg, func(a *Agent) { a.Config.Agent.Engine = "auto" })
	awaitState(t, "the measured GPU", func() bool { return len(readOnlyNode(t, conn).Record.Devices) == 2 })

	pc.Set("held_mib=1791")
	if _, err := deployAs(t, conn, &pb.DeploymentSpec{Allocation: "cuda:0,*#cuda:0"}); err != nil {
		t.Fatal(err)
	}
	status := await(t, conn, "ready", ready)
	if _, _, err := runForward(t, conn); err != nil {
		t.Fatal(err)
	}
	if unloads := comfyUI.unloads.Load(); unloads != 2 || status.Plan.Epoch != 1 {
		t.Errorf("%d requests to unload and %d plans, want 2 and 1", unloads, status.Plan.Epoch)
	}
}
