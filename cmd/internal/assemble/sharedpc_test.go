// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// sharedPC is an agent with a simulated GPU that a game can use.
type sharedPC struct {
	*process
	config         *config.Config
	session        atomic.Pointer[sharedSession] // of the stages
	isBusy, isFull atomic.Bool                   // A full GPU is slow.
	isHeld         atomic.Bool                   // Idle programs hold all memory.
	isStalled      atomic.Bool                   // Loads do not finish.
	hasOtherClass  bool
}

type sharedEngine struct {
	engine.Engine
	pc *sharedPC
}

type sharedSession struct {
	engine.Session
	pc *sharedPC
}

func (e sharedEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	inner, err := e.Engine.Open(ctx, id)
	s := &sharedSession{inner, e.pc}
	e.pc.session.CompareAndSwap(nil, s)
	return s, err
}

func (s *sharedSession) SetLimit(context.Context, tensor.Bytes) error { return nil }

func (s *sharedSession) ReadMemory(context.Context) (engine.DeviceMemory, error) {
	if s.pc.isHeld.Load() {
		return engine.DeviceMemory{Capacity: 4e9}, nil
	}
	if s.pc.isFull.Load() {
		return engine.DeviceMemory{Capacity: 4e9, Available: 1e9}, nil
	}
	return engine.DeviceMemory{Capacity: 4e9, Available: 4e9, Free: 3e9}, nil
}

func (s *sharedSession) Wait(ctx context.Context, e engine.Event) error {
	if s.pc.isFull.Load() {
		backoff.Sleep(ctx, 100*time.Millisecond)
	}
	return s.Session.Wait(ctx, e)
}

func (s *sharedSession) Compile(ctx context.Context, segment *graph.Segment) (engine.Program, error) {
	if s.pc.isStalled.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return s.Session.Compile(ctx, segment)
}

func (pc *sharedPC) configure(a *Agent) {
	a.wrapEngine = func(e engine.Engine) engine.Engine {
		if pc.hasOtherClass {
			e = otherClass{e}
		}
		return sharedEngine{e, pc}
	}
	a.watchGPUs = func(ctx context.Context, report func(string, int, tensor.Bytes)) error {
		for backoff.Sleep(ctx, time.Second) {
			m, _ := pc.session.Load().ReadMemory(ctx)
			report("sim:0", map[bool]int{true: 99}[pc.isBusy.Load()], m.Others())
		}
		return nil
	}
}

func (pc *sharedPC) isFree() bool {
	used, _, _ := pc.session.Load().Account()
	return used == 0
}

// homeRig has attic, on which a client has loaded the demo model.
type homeRig struct {
	*replicaRig
	co    *process
	attic *sharedPC
}

func newHomeRig(t *testing.T, change ...func(*sharedPC)) *homeRig {
	cfg := testConfig(t.TempDir())
	cfg.Coordinator.IdleModelTimeout = 3 * time.Minute
	r := &homeRig{co: startCoordinator(t, cfg)}
	r.replicaRig = &replicaRig{T: t, conn: operator(t, r.co)}
	r.attic = r.addPC("attic", change...)
	r.replicaRig = newReplicaRig(t, r.conn)
	return r
}

func (r *homeRig) addPC(name string, change ...func(*sharedPC)) *sharedPC {
	pc := &sharedPC{config: testConfig(r.TempDir())}
	pc.config.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 1e8, H2D: 4e9}, {Name: "cpu", Off: true}}
	for _, f := range change {
		f(pc)
	}
	pc.process = startAgentWith(r.T, name, token(r.T, r.conn), pc.config, pc.configure)
	return pc
}

func (r *homeRig) endImage() { r.client.json("DELETE", "/v1/runs/batch", nil) }

func (r *homeRig) expectStepOn(node string) {
	r.Helper()
	if a := r.forward(0, nil); a.node != node || a.out != r.want {
		r.Fatalf("status %d from node %q, want %s; bit-identical: %v", a.status, a.node, node, a.out == r.want)
	}
}

// expectAfter lets virtual time pass, and checks the cause of attic's pause and whether its GPU is free.
func (r *homeRig) expectAfter(d time.Duration, cause string, isFree bool) {
	r.Helper()
	backoff.Sleep(r.Context(), d)
	if s, err := pausefile.Dir(r.attic.config.DataDir).ReadStatus(); err != nil || s.Cause != cause || r.attic.isFree() != isFree {
		r.Fatalf("attic's pause is %+v (%v), want %q; its GPU is free: %v", s, err, cause, r.attic.isFree())
	}
}

// requestPause does the same as `distorch pause` or `resume`, and gives the agent 4 s of virtual time.
func requestPause(t *testing.T, dataDir string, isPaused bool) {
	t.Helper()
	if err := pausefile.Dir(dataDir).SetRequested(isPaused); err != nil {
		t.Error(err)
	}
	backoff.Sleep(t.Context(), 4*time.Second)
}

func TestPauseAndResume(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newHomeRig(t)
		den := r.addPC("den")
		requestPause(t, r.attic.config.DataDir, true)
		r.expectAfter(0, "owner", true)
		r.expectStepOn("den")

		requestPause(t, den.config.DataDir, true)
		den.stop()
		startAgentWith(t, "den", "", den.config)
		time.Sleep(time.Second)
		spec := `{"model": "demo", "workload": {"width": 64, "height": 64, "text_tokens": 5}}`
		for route, body := range map[string]string{
			"PUT /other": spec, "POST ": `{"name": "other", "spec": ` + spec + `}`, "GET /demo?wait=30s": "",
			"POST /demo/forward": string(safetensorsOf(t, tensor.F32, map[string]string{"run": "batch", "step": "9"}, r.inputs...)),
		} {
			method, path, _ := strings.Cut(route, " ")
			status, answer := r.client.do(method, "/v1/deployments"+path, []byte(body))
			if text := string(answer); status != 503 || !strings.Contains(text, `"code":"paused"`) || !strings.Contains(text, "on attic; run `distorch resume` on den") {
				t.Errorf("%s with every PC paused: %d %s", route, status, text)
			}
		}
		if status, answer := r.client.do("PUT", "/v1/deployments/huge", []byte(strings.ReplaceAll(spec, "64", "4096"))); status != 409 {
			t.Errorf("a request that would never fit: %d %s", status, answer)
		}
		requestPause(t, r.attic.config.DataDir, false)
		r.expectStepOn("attic")

		r.co.stop()
		requestPause(t, r.attic.config.DataDir, true)
		r.expectAfter(0, "owner", true)
	})
}

func TestPauseDuringAForward(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newHomeRig(t)
		r.attic.isFull.Store(true)
		go requestPause(t, r.attic.config.DataDir, true)
		eventually(t, "a refused forward", func() bool { return r.forward(0, nil).status == 503 })
		r.expectAfter(time.Second, "owner", true)
		r.attic.isFull.Store(false)
		requestPause(t, r.attic.config.DataDir, false)
		r.expectStepOn("attic")
	})
}

func TestPauseOfAGroupMember(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := &fullGPUs{conn: operator(t, startCoordinator(t, testConfig(t.TempDir()))), nodes: map[string]*process{}}
		for _, name := range []string{"a", "b"} {
			c.nodes[name] = startAgentWith(t, name, token(t, c.conn), testConfig(t.TempDir()), func(a *Agent) { a.Measure = slowRates })
		}
		if _, err := deployAs(t, c.conn, &pb.DeploymentSpec{Split: "tokens"}); err != nil {
			t.Fatal(err)
		}
		first := c.awaitLayouts(t, "a group", func(l string) bool { return strings.Contains(l, " a/") && strings.Contains(l, " b/") })
		for name, node := range c.nodes {
			if _, _, err := runForward(t, c.conn); err != nil {
				t.Fatal(err)
			}
			requestPause(t, node.dir.Path(), true)
			c.awaitLayouts(t, "a plan without "+name, func(l string) bool { return !strings.Contains(l, name+"/") })
			requestPause(t, node.dir.Path(), false)
			c.awaitLayouts(t, "the former plan", func(l string) bool { return l == first })
		}
	})
}

func TestPauseForAGame(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newHomeRig(t)
		r.attic.isBusy.Store(true) // by the open run
		r.expectAfter(8*time.Second, "", false)
		r.expectStepOn("attic")
		r.attic.isFull.Store(true)
		r.expectAfter(4*time.Second, "gpu_busy", false)
		r.expectStepOn("attic")
		if offered := r.demand(true); offered != "" {
			t.Errorf("%s is offered for further prompts", offered)
		}
		r.attic.isFull.Store(false)
		r.endImage()
		r.expectAfter(time.Second, "gpu_busy", true)
		r.attic.isBusy.Store(false)
		r.expectAfter(125*time.Second, "", true)
		r.expectStepOn("attic")

		r.attic.isBusy.Store(true) // by a game that takes little memory
		r.endImage()
		r.expectAfter(5*time.Second, "gpu_busy", true)
		r.client.json("PUT", "/v1/client/machine", map[string]any{"nodes": []string{"attic"}})
		r.expectAfter(10*time.Second, "", true)
	})
}

func TestGameDoesNotWaitForALoad(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newHomeRig(t)
		r.endImage()
		r.attic.isStalled.Store(true)
		r.client.json("PUT", "/v1/deployments/other", map[string]any{"model": "demo", "dtype": "bf16", "workload": map[string]int{"width": 32, "height": 32, "text_tokens": 5}})
		r.attic.isBusy.Store(true) // by the load
		r.expectAfter(8*time.Second, "", false)
		r.attic.isFull.Store(true)
		r.expectAfter(5*time.Second, "gpu_busy", true)
	})
}

// comfyUIServer is the Server header of ComfyUI's answers.
const comfyUIServer = "Python/3.12 aiohttp/3.11"

// ownComfyUI is the ComfyUI of a PC's owner.
type ownComfyUI struct {
	port             int
	prompts, unloads atomic.Int32
}

// startOwnComfyUI serves ComfyUI's queue length and POST /free with a Server header. onUnload may be nil.
func startOwnComfyUI(t *testing.T, server string, onUnload func()) *ownComfyUI {
	c, routes := &ownComfyUI{}, http.NewServeMux()
	routes.HandleFunc("GET /api/prompt", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Server", server)
		fmt.Fprintf(w, `{"exec_info": {"queue_remaining": %d}}`, c.prompts.Load())
	})
	routes.HandleFunc("POST /api/free", func(_ http.ResponseWriter, r *http.Request) {
		var flags map[string]bool
		if err := json.NewDecoder(r.Body).Decode(&flags); err != nil || !flags["unload_models"] || flags["free_memory"] {
			t.Errorf("POST /api/free has the flags %v (%v), want only unload_models", flags, err)
		}
		c.unloads.Add(1)
		if onUnload != nil {
			onUnload()
		}
	})
	l, comfy := listen(t), &http.Server{Handler: routes}
	go comfy.Serve(l)
	t.Cleanup(func() { comfy.Close() })
	_, port, _ := net.SplitHostPort(l.Addr().String())
	c.port, _ = strconv.Atoi(port)
	return c
}

func TestPauseForItsOwnComfyUI(t *testing.T) {
	for server, cause := range map[string]string{comfyUIServer: "comfyui", "a coordinator": ""} {
		t.Run(server, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				comfyUI := startOwnComfyUI(t, server, nil)
				r := newHomeRig(t, func(pc *sharedPC) { pc.config.Agent.AutoPauseComfyPort = comfyUI.port })
				r.endImage()
				r.expectAfter(59*time.Second, "", false)
				comfyUI.prompts.Store(1)
				r.expectAfter(5*time.Second, cause, cause != "")
			})
		})
	}
}

// The client has reported no machine, as after pairing.
func TestPCBesideAClientNeverPauses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		comfyUI := startOwnComfyUI(t, comfyUIServer, nil)
		r := newHomeRig(t, func(pc *sharedPC) {
			pc.config.Agent.AutoPauseComfyPort = comfyUI.port
			pc.config.Agent.BesideClient = true
		})
		r.endImage()
		comfyUI.prompts.Store(1)
		r.attic.isBusy.Store(true)
		r.expectAfter(30*time.Second, "", false)
	})
}

func TestPauseDuringACopy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newCopyRig(t, nil)
		r.prompt("demo")
		r.expect("demo:copying")
		requestPause(t, r.atticDir, true)
		r.expect("demo:partial")
		requestPause(t, r.atticDir, false)
		r.expect("demo:complete")
		r.expectContent(r.raw)
	})
}

func TestPauseDuringAStream(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r, spec := newVideoRig(t, "a", "b"), smallVideo(&pb.StreamSpec{Frames: 41, Window: 1})
		want := r.record(spec).frames
		spec.MaxFps = 2
		v := r.watch(r.start(spec, nil))
		v.readFrames(2)
		requestPause(t, r.agents["a"].dir, true)
		requestPause(t, r.agents["b"].dir, true)
		requestPause(t, r.agents["a"].dir, false)
		if v.finish(); !slices.Equal(v.frames, want) || v.status.Recoveries == 0 {
			t.Errorf("the frames differ, or the stream has not moved: %v", v.status)
		}
	})
}

func TestIdleModelLeavesTheGPU(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newHomeRig(t)
		for range 2 {
			r.endImage()
			r.expectAfter(175*time.Second, "", false)
			r.expectAfter(10*time.Second, "", true)
			r.expectStepOn("attic")
		}
	})
}

func TestWorkLeavesASlowedGPU(t *testing.T) {
	for name, hasOtherClass := range map[string]bool{"at a step": false, "at the next image": true} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newHomeRig(t, func(pc *sharedPC) { pc.config.Agent.AutoPause = false })
				r.addPC("den", func(pc *sharedPC) { pc.hasOtherClass = hasOtherClass })
				r.attic.isBusy.Store(true)
				r.attic.isFull.Store(true)
				for range 6 {
					r.forward(0, nil)
				}
				if hasOtherClass {
					r.expectStepOn("attic")
					r.endImage()
					r.client.json("POST", "/v1/deployments?ready=1&expected=20", map[string]any{"name": "demo", "run": "batch", "spec": layeredDemoSpec()})
				}
				r.expectStepOn("den")
				r.endImage()
				r.expectAfter(time.Minute, "", true)
				r.attic.isFull.Store(false)
				r.expectAfter(time.Minute, "", hasOtherClass) // A new generation returns only to a faster GPU.
			})
		})
	}
}
