// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// twoGPURig is a cluster of the PC den, which has the simulated GPUs sim:0 and sim:1.
type twoGPURig struct {
	*cacheRig
	client    *webClient
	busyGPU   atomic.Value // the name of the GPU that a game uses
	available atomic.Int64 // bytes of RAM for the agent, including its own
}

func newTwoGPURig(t *testing.T, gpuBytes config.Bytes, change func(*Agent)) *twoGPURig {
	r := &twoGPURig{cacheRig: &cacheRig{T: t, config: testConfig(t.TempDir())}}
	r.conn = operator(t, startCoordinator(t, testConfig(t.TempDir())))
	r.available.Store(2e9)
	r.config.Agent.Memory = 0
	r.config.Agent.Devices = []config.Device{
		{Name: "sim:0", Memory: gpuBytes, H2D: 4e9}, {Name: "sim:1", Memory: gpuBytes, H2D: 4e9},
	}
	r.agent = startAgentWith(t, "den", token(t, r.conn), r.config, func(a *Agent) {
		a.readRAM = func() (device.Memory, error) {
			return device.Memory{Total: 2e9, Available: tensor.Bytes(r.available.Load())}, nil
		}
		a.watchGPUs = func(ctx context.Context, report func(string, int, tensor.Bytes)) error {
			for backoff.Sleep(ctx, time.Second) {
				for _, gpu := range []string{"sim:0", "sim:1"} {
					report(gpu, map[bool]int{true: 99}[r.busyGPU.Load() == gpu], 0)
				}
			}
			return nil
		}
		if change != nil {
			change(a)
		}
	})
	cond, step := request(t, "large red circle on blue")
	r.inputs = slices.Concat(cond, step)
	r.client = newWebClient(t, r.conn, "comfy")
	return r
}

// acquire asks for a deployment of the demo model as the node pack does, and returns the status and the answer.
func (r *twoGPURig) acquire(name string, excludes ...string) (int, string) {
	spec := layeredDemoSpec()
	spec["excludes"] = excludes
	body, _ := json.Marshal(map[string]any{"name": name, "spec": spec})
	status, answer := r.client.do("POST", "/v1/deployments", body)
	return status, string(answer)
}

// loadOn loads the demo model without the other GPU, and checks its device.
func (r *twoGPURig) loadOn(name, gpu string) {
	r.Helper()
	other := map[string]string{"sim:0": "den/sim:1", "sim:1": "den/sim:0"}[gpu]
	if status, answer := r.acquire(name, other); status != http.StatusOK {
		r.Fatalf("deployment %s: %d %s", name, status, answer)
	}
	v := r.client.json("GET", "/v1/deployments/"+name+"?wait=60s", nil)
	if v["state"] != "ready" || v["plan"].([]any)[0].(map[string]any)["device"] != gpu {
		r.Fatalf("deployment %s is not ready on %s: %v", name, gpu, v)
	}
}

// describeUses returns den's condition and the other_use of its GPUs.
func (r *twoGPURig) describeUses() string {
	den := r.client.json("GET", "/v1/nodes", nil)["nodes"].([]any)[0].(map[string]any)
	uses := map[string]any{"den": den["condition"]}
	for _, d := range den["devices"].([]any) {
		if gpu := d.(map[string]any); gpu["name"] != "cpu" {
			uses[gpu["name"].(string)] = gpu["other_use"]
		}
	}
	return strings.ReplaceAll(fmt.Sprint(uses), "<nil>", "")
}

func (r *twoGPURig) expectUses(after time.Duration, want string) {
	r.Helper()
	backoff.Sleep(r.Context(), after)
	if got := r.describeUses(); got != "map["+want+"]" {
		r.Fatalf("the uses are %s, want %s", got, want)
	}
}

func TestTwoGPUsComputeAtOnce(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pc := &replicaPC{}
		r := newTwoGPURig(t, 60e6, func(a *Agent) {
			a.wrapEngine = func(e engine.Engine) engine.Engine {
				return hooked{e, func(engine.Program, []engine.Binding) {
					if gate := pc.hold.Load(); gate != nil {
						pc.waiting.Add(1)
						<-*gate
					}
				}}
			}
		})
		if r.client.json("GET", "/v1/nodes", nil)["excludes_devices"] != true {
			t.Error("the coordinator does not announce excludes_devices")
		}
		for name, want := range map[string]string{"den/": "NODE/DEVICE", "den/sim:2": "name one of cpu, sim:0, sim:1"} {
			if status, answer := r.acquire("bad", name); status != http.StatusBadRequest || !strings.Contains(answer, want) {
				t.Errorf("the exclude %s: %d %s", name, status, answer)
			}
		}
		r.loadOn("a", "sim:0")
		r.loadOn("b", "sim:1")
		release := pc.holdForwards()
		outputs := make(chan string)
		for _, name := range []string{"a", "b"} {
			go func() {
				out, _ := r.step(r.client, name, name, 0)
				outputs <- out
			}()
		}
		eventually(t, "a forward on each GPU", func() bool { return pc.waiting.Load() == 2 })
		release()
		if first, second := <-outputs, <-outputs; first != second || first == "" {
			t.Error("the GPUs have different outputs")
		}

		free := func(gpu string) any {
			return r.client.json("POST", "/v1/free", map[string]any{"devices": []string{gpu}})["freed"]
		}
		if freed := fmt.Sprint(free("den/sim:1")); freed != "[]" {
			t.Errorf("freed during their runs: %s", freed)
		}
		r.client.json("DELETE", "/v1/runs/a", nil)
		r.client.json("DELETE", "/v1/runs/b", nil)
		r.expect(r.client, "a:ready:gpu b:ready:gpu")
		if freed := fmt.Sprint(free("den/sim:1")); freed != "[b]" {
			t.Errorf("freed of sim:1: %s", freed)
		}
		r.expect(r.client, "a:ready:gpu b:evicted:ram")
		if status, answer := r.client.do("POST", "/v1/free", []byte(`{"devices": ["den/sim:2"]}`)); status != 400 {
			t.Errorf("freeing an unknown device: %d %s", status, answer)
		}
	})
}

func TestSecondGPUIsRefusedWhenComfyUIHasTakenTheRAM(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 18e6, func(a *Agent) { a.Config.Agent.Devices = append(a.Config.Agent.Devices, cpuOff) })
		r.loadOn("a", "sim:0")
		want, _ := r.step(r.client, "a", "a", 0)
		before := readOnlyNode(t, r.conn).Record.HostMemoryBytes
		r.available.Store(110e6)
		backoff.Sleep(t.Context(), 5*time.Second)
		limit := readOnlyNode(t, r.conn).Record.HostMemoryBytes
		status, answer := r.acquire("b", "den/sim:0")
		for _, part := range []string{`"stage":"ram"`, `"device":"sim:1"`, "den/sim:1 needs", "of RAM"} {
			if status != http.StatusConflict || !strings.Contains(answer, part) {
				t.Fatalf("with a limit of %d bytes instead of %d: %d %s", limit, before, status, answer)
			}
		}
		if got, epoch := r.step(r.client, "a", "a", 1); got != want || epoch != "1" {
			t.Errorf("the first GPU's run was disturbed: it is in epoch %s", epoch)
		}
		r.available.Store(2e9)
		backoff.Sleep(t.Context(), 5*time.Second)
		r.loadOn("b", "sim:1")
	})
}

var cpuOff = config.Device{Name: "cpu", Off: true}

func TestGamePausesOnlyItsGPU(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 60e6, nil)
		r.loadOn("a", "sim:0")
		r.step(r.client, "a", "a", 0) // Its run stays open.
		r.busyGPU.Store("sim:1")
		r.expectUses(5*time.Second, "den: sim:0: sim:1:gpu_busy")
		if status, answer := r.acquire("b", "den/sim:0"); status != 503 || !strings.Contains(answer, `"code":"paused"`) {
			t.Errorf("a deployment on the game's GPU: %d %s", status, answer)
		}
		if _, epoch := r.step(r.client, "a", "a", 1); epoch != "1" {
			t.Errorf("the other GPU's run is in epoch %s", epoch)
		}
		r.busyGPU.Store("")
		r.expectUses(125*time.Second, "den: sim:0: sim:1:")
		r.loadOn("b", "sim:1")
	})
}

func TestGPUsBesideAClientAreOnlyMarked(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 60e6, func(a *Agent) { a.Config.Agent.BesideClient = true })
		nodes := []string{"den"}
		r.client.json("PUT", "/v1/client/machine", map[string]any{"nodes": nodes, "devices": []string{"den/sim:0"}})
		r.client.json("PUT", "/v1/client/machine", map[string]any{"nodes": nodes}) // as ComfyUI's child does
		r.busyGPU.Store("sim:0")
		r.expectUses(5*time.Second, "den: sim:0: sim:1:")
		r.busyGPU.Store("sim:1")
		r.expectUses(5*time.Second, "den: sim:0: sim:1:gpu_busy")
		r.loadOn("b", "sim:1") // The user has switched it on.
		r.image(r.client, "b")
		backoff.Sleep(t.Context(), time.Minute)
		r.expect(r.client, "b:evicted:unloaded")
	})
}

func TestLocalChildIsNoGame(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 60e6, func(a *Agent) { a.Config.Agent.BesideClient = true })
		report := func(c *webClient, uuid string, isWorking bool) int {
			body := fmt.Appendf(nil, `{"children": [{"gpu_uuid": %q, "working": %t}]}`, uuid, isWorking)
			status, _ := c.do("PUT", "/v1/client/children", body)
			return status
		}
		viewer := newWebClient(t, r.conn, "viewer", "watch")
		r.client.json("PUT", "/v1/client/machine", map[string]any{"nodes": []string{"den"}})
		if status := report(newWebClient(t, r.conn, "elsewhere"), "sim:1", true); status != http.StatusNotFound {
			t.Errorf("a client on another PC reports a child: %d", status)
		}
		if status := report(r.client, "sim:2", true); status != http.StatusNotFound {
			t.Errorf("a child on an unknown GPU: %d", status)
		}
		expectChildren(t, viewer, "")

		r.busyGPU.Store("sim:1")
		for range 10 {
			if status := report(r.client, "GPU-SIM:1", true); status != http.StatusOK {
				t.Fatalf("the report: %d", status)
			}
			r.expectUses(2*time.Second, "den: sim:0: sim:1:")
		}
		expectChildren(t, viewer, "den/sim:1 comfy true")

		// The load continues after the job, so it is a game's.
		report(r.client, "sim:1", false)
		r.expectUses(5*time.Second, "den: sim:0: sim:1:gpu_busy")
		expectChildren(t, viewer, "den/sim:1 comfy false")

		// A ComfyUI that is killed during a job sends no further report.
		r.busyGPU.Store("")
		r.expectUses(125*time.Second, "den: sim:0: sim:1:")
		report(r.client, "sim:1", true)
		r.busyGPU.Store("sim:1")
		r.expectUses(20*time.Second, "den: sim:0: sim:1:gpu_busy")
		expectChildren(t, viewer, "")
	})
}

// ComfyUI's GPU loses the agent's context while the second GPU is in use, and gets no other.
func TestSecondGPUOfTheFirstPCOnPyTorch(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx3090 rtx3060 memory_mib=4096 context_mib=128")
	pc.AddToPath()
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	cfg := testConfig(t.TempDir())
	cfg.Agent.BesideClient = true
	cfg.Agent.Torch.Python = pc.Python
	startAgentWith(t, "den", token(t, conn), cfg, func(a *Agent) { a.Config.Agent.Engine = "auto" })
	contexts := len(pc.Calls("context"))
	if _, err := deployAs(t, conn, &pb.DeploymentSpec{Excludes: []string{"den/cuda:0"}}); err != nil {
		t.Fatal(err)
	}
	if s := await(t, conn, "ready", ready).Plan.Stages; len(s) != 1 || s[0].Device != "cuda:1" {
		t.Fatalf("the stages are %v", s)
	}
	first := readOnlyNode(t, conn).Record.Devices[1].Uuid
	awaitState(t, "the end of the context on cuda:0", func() bool {
		if _, _, err := runForward(t, conn); err != nil {
			t.Fatal(err)
		}
		return !strings.Contains(listContexts(t, pc), first)
	})
	if later := strings.Join(pc.Calls("context")[contexts:], " "); strings.Contains(later, "gpu=0") {
		t.Errorf("the deployment has created the contexts %s", later)
	}
}
