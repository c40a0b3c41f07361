// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// replicaPC is an agent whose forwards can be held in the middle.
type replicaPC struct {
	*process
	hold    atomic.Pointer[chan struct{}] // segments wait until it is closed; nil: they do not wait
	waiting atomic.Int32
}

// holdForwards stops the agent's forwards after their next segment, until release is called.
func (pc *replicaPC) holdForwards() (release func()) {
	gate := make(chan struct{})
	pc.hold.Store(&gate)
	return func() { pc.hold.Store(nil); close(gate) }
}

// otherClass is an engine that reports another numerics class.
type otherClass struct{ engine.Engine }

type otherClassSession struct{ engine.Session }

func (e otherClass) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	return otherClassSession{s}, err
}

func (e otherClass) Devices(ctx context.Context) ([]engine.Device, error) {
	all, err := e.Engine.Devices(ctx)
	for i := range all {
		all[i] = withOtherClass(all[i])
	}
	return all, err
}

func (s otherClassSession) Device() engine.Device { return withOtherClass(s.Session.Device()) }

func withOtherClass(d engine.Device) engine.Device {
	d.Class = func(t tensor.DType) string { return strings.Replace(native.Class(t), "/1/", "/1-other/", 1) }
	return d
}

// replicaRig is a cluster in which a client has loaded the demo model on one device.
type replicaRig struct {
	*testing.T
	conn   *grpc.ClientConn
	client *webClient
	inputs []*pb.Tensor
	steps  atomic.Int32
	want   string // the output of that device
}

// replicaAnswer is the result of one forward.
type replicaAnswer struct {
	status                          int
	out, node                       string
	class, numerics, epoch, attempt string
}

// layeredDemoSpec rules out sequence parallelism, which would leave no device for a replica.
func layeredDemoSpec() map[string]any {
	spec := demoSpec()
	spec["split"] = "layers"
	return spec
}

func newReplicaRig(t *testing.T, conn *grpc.ClientConn) *replicaRig {
	cond, step := request(t, "large red circle on blue")
	r := &replicaRig{T: t, conn: conn, client: newWebClient(t, conn, "comfy"), inputs: slices.Concat(cond, step)}
	r.client.json("PUT", "/v1/deployments/demo", layeredDemoSpec())
	r.want = r.forward(0, nil).out
	return r
}

func startReplicaPC(t *testing.T, conn *grpc.ClientConn, name string, hasOtherClass bool) *replicaPC {
	pc := &replicaPC{}
	sets := isa.Supported()
	cpu, err := native.New(native.Config{ISA: sets[len(sets)-1], Threads: 1, Memory: 1 << 30})
	if err != nil {
		t.Fatal(err)
	}
	var e engine.Engine = hooked{cpu, func(engine.Program, []engine.Binding) {
		if gate := pc.hold.Load(); gate != nil {
			pc.waiting.Add(1)
			<-*gate
		}
	}}
	if hasOtherClass {
		e = otherClass{e}
	}
	pc.process = startPC(t, conn, name, Agent{Measure: rates, Engine: e})
	return pc
}

// startSlowPC starts an agent that is slow enough to gain clearly from sharing tokens.
func startSlowPC(t *testing.T, conn *grpc.ClientConn, name string) {
	startPC(t, conn, name, Agent{Measure: func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error) {
		all, err := rates(ctx, s, d)
		all[0].Linear /= 4
		return all, err
	}})
}

// setLinkRates replaces the links of all nodes.
func setLinkRates(t *testing.T, s *store.Store, bytesPerSecond float64) {
	t.Helper()
	st, err := s.ReadState(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for id := range st.Nodes {
		if _, err := store.Put(t.Context(), s, store.LinkKey(id), &pb.LinkRecord{Node: id, NicBytesPerSecond: bytesPerSecond}); err != nil {
			t.Fatal(err)
		}
	}
}

// startPC starts an agent with the rates and the engine of a.
func startPC(t *testing.T, conn *grpc.ClientConn, name string, a Agent) *process {
	a.Config, a.Version, a.Log = testConfig(t.TempDir()), "test", slog.New(slog.DiscardHandler)
	a.Config.Agent.Name, a.Dir = name, openDir(t, a.Config.DataDir)
	secret := token(t, conn)
	return start(t, "agent "+name, func(ctx context.Context, ready func(string)) error {
		if err := JoinCluster(ctx, a.Dir, secret, name); err != nil {
			return err
		}
		a.Ready = ready
		return a.Run(ctx)
	})
}

// forward runs one forward of a branch. It may be called from any goroutine.
func (r *replicaRig) forward(branch int, header map[string]string) (a replicaAnswer) {
	metadata := map[string]string{"run": "batch", "step": strconv.Itoa(int(r.steps.Add(1))), "branch": strconv.Itoa(branch)}
	req := r.client.request(r.Context(), "POST", "/v1/deployments/demo/forward", safetensorsOf(r, tensor.F32, metadata, r.inputs...))
	for key, value := range header {
		req.Header.Set(key, value)
	}
	res, err := r.client.http.Do(req)
	if err != nil {
		r.Error(err)
		return a
	}
	defer res.Body.Close()
	raw, _ := io.ReadAll(res.Body)
	f, err := safetensors.Parse(bytes.NewReader(raw))
	if a.status = res.StatusCode; err != nil {
		return a
	}
	var shares []struct {
		Node string `json:"node_name"`
	}
	m := f.Metadata()
	out, _, _ := f.Read("out")
	if err := json.Unmarshal([]byte(m["shares"]), &shares); err != nil || len(shares) == 0 {
		r.Errorf("the shares of a forward are %s", m["shares"])
		return a
	}
	return replicaAnswer{a.status, string(out), shares[0].Node, m["replica_class"], m["numerics"], m["epoch"], m["attempt"]}
}

// begin starts a forward, and returns the channel of its answer.
func (r *replicaRig) begin(branch int, header map[string]string) <-chan replicaAnswer {
	answer := make(chan replicaAnswer, 1)
	go func() { answer <- r.forward(branch, header) }()
	return answer
}

// demand reports a large batch, and returns the ready replicas. Six forwards gain from a third equal replica.
func (r *replicaRig) demand(anyClass bool) string {
	var ready []string
	for _, v := range r.client.json("POST", "/v1/deployments/demo/replicas", map[string]any{"ready": 6, "expected": 1e5, "any_class": anyClass})["replicas"].([]any) {
		if replica := v.(map[string]any); replica["ready"] == true {
			ready = append(ready, replica["name"].(string))
		}
	}
	return strings.Join(ready, " ")
}

func (r *replicaRig) awaitReplicas(anyClass bool, want string) {
	r.Helper()
	eventually(r.T, "the replicas "+want, func() bool { return r.demand(anyClass) == want })
}

// check fails unless an answer has the output of one PC, and came from a node in the first epoch.
func (r *replicaRig) check(what string, a replicaAnswer, node, attempt string) {
	r.Helper()
	if a.status != http.StatusOK || a.node != node || a.epoch != "1" || a.attempt != attempt || a.out != r.want {
		r.Errorf("%s: status %d from node %q, epoch %s, attempt %s, bit-identical: %v", what, a.status, a.node, a.epoch, a.attempt, a.out == r.want)
	}
}

// TestReplicasOnDemand: replicas join and leave while the first one is in the middle of a forward.
func TestReplicasOnDemand(t *testing.T) { simulate(t, testReplicasOnDemand) }

func testReplicasOnDemand(t *testing.T) {
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	a := startReplicaPC(t, conn, "a", false)
	r := newReplicaRig(t, conn)
	b := startReplicaPC(t, conn, "b", false)
	startReplicaPC(t, conn, "c", true)
	onC := map[string]string{"Distorch-Replica": "c"}

	release := sync.OnceFunc(a.holdForwards())
	defer release()
	held := r.begin(0, nil)
	eventually(t, "a forward on a", func() bool { return a.waiting.Load() > 0 })
	phase(t, "a replica of the same class joins", func(t *testing.T) {
		r.awaitReplicas(false, "a b")
		r.check("the second forward", r.forward(1, nil), "b", "1")
		if got := r.demand(false); got != "a b" {
			t.Errorf("the replicas for one numerics class are %s", got)
		}
	})
	phase(t, "a replica of another class takes only bound forwards", func(t *testing.T) {
		r.awaitReplicas(true, "a b c")
		bound := r.forward(2, onC)
		if r.check("a bound forward", bound, "c", "1"); bound.class != "native/1-other/bf16" || bound.numerics != "equals one device (native/1-other)" {
			t.Errorf("its class is %s, and its numerics are %s", bound.class, bound.numerics)
		}
		r.check("an unbound forward", r.forward(1, nil), "b", "1")
	})
	releaseB := b.holdForwards()
	lost := r.begin(1, nil)
	eventually(t, "a forward on b", func() bool { return b.waiting.Load() > 0 })
	time.AfterFunc(time.Second, releaseB)
	b.stop()
	phase(t, "the others go on when a replica is lost", func(t *testing.T) {
		r.awaitReplicas(true, "a c")
		r.check("a bound forward", r.forward(2, onC), "c", "1")
		release()
		r.check("the forward that was on a all the time", <-held, "a", "1")
		r.check("the forward that was on b", <-lost, "a", "2")
		r.check("a forward that is bound to b", r.forward(1, map[string]string{"Distorch-Replica": "b"}), "a", "1")
		if got := r.forward(1, map[string]string{"Distorch-Replica": "b", "Distorch-Replica-Only": "1"}); got.status != http.StatusConflict {
			t.Errorf("a forward that accepts only b has status %d", got.status)
		}
	})
	phase(t, "a lost replica leaves the plan when the run has ended", func(t *testing.T) {
		r.client.json("DELETE", "/v1/runs/batch", nil)
		await(t, r.conn, "two stages", func(s *pb.DeploymentStatus) bool { return len(s.Plan.Stages) == 2 && len(s.Loading) == 0 })
		// The endpoint learns of the new plan by a watch. Until then, a forward falls back to the first replica.
		eventually(t, "a forward on the renumbered replica", func() bool {
			got := r.forward(2, onC)
			if got.out != r.want {
				t.Errorf("status %d from node %q, with another output", got.status, got.node)
			}
			return got.node == "c"
		})
	})
}

// TestReplicaOnSecondGPU: a PC loads and frees a replica on its second GPU while the first keeps its stage.
func TestReplicaOnSecondGPU(t *testing.T) { simulate(t, testReplicaOnSecondGPU) }

func testReplicaOnSecondGPU(t *testing.T) {
	pc := newCacheRig(t, func(c *config.Config) {
		c.Agent.Devices = append(c.Agent.Devices, config.Device{Name: "sim:1", Memory: 26e6, H2D: 4e8})
	})
	r := newReplicaRig(t, pc.conn)
	r.awaitReplicas(false, "pc pc/sim:1")
	r.check("a forward on the second GPU", r.forward(1, map[string]string{"Distorch-Replica": "pc/sim:1", "Distorch-Replica-Only": "1"}), "pc", "1")

	r.client.json("PUT", "/v1/deployments/other", layeredDemoSpec())
	if v := r.client.json("GET", "/v1/deployments/other?wait=60s", nil); v["state"] != "ready" {
		t.Fatalf("the model that needs the replica's memory: %v", v)
	}
	r.check("a forward after the replica has left", r.forward(0, nil), "pc", "1")
	status := await(t, r.conn, "the first replica alone", func(s *pb.DeploymentStatus) bool { return len(s.Plan.Stages) == 1 })
	if len(status.Stages) != 1 || status.Stages[0].Forwards != 2 {
		t.Errorf("the first replica was loaded again, and has lost its count of 2 forwards: %v", status.Stages)
	}
}

// TestGroupGivesWayToReplicas: two PCs share the tokens of single images, and hold a replica each for a
// batch. They switch only between runs, and the output stays the same.
func TestGroupGivesWayToReplicas(t *testing.T) { simulate(t, testGroupGivesWayToReplicas) }

func testGroupGivesWayToReplicas(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	startSlowPC(t, conn, "a")
	startSlowPC(t, conn, "b")
	setLinkRates(t, storeOf(t, co), 12e6)
	cond, step := request(t, "large red circle on blue")
	r := &replicaRig{T: t, conn: conn, client: newWebClient(t, conn, "comfy"), inputs: slices.Concat(cond, step)}
	const single, batch = "?ready=1&expected=100000", "?ready=4&expected=100000&any_class=true"
	isGroupFor := func(run, query string) bool {
		r.client.json("POST", "/v1/deployments"+query, map[string]any{"name": "demo", "run": run, "spec": demoSpec()})
		status := await(t, conn, "a loaded plan", ready)
		t.Logf("%s: prefers replicas: %v, %v", query, status.Spec.PrefersReplicas, status.Plan.Forecast)
		return len(status.Plan.Stages[0].Members) > 1
	}
	if !isGroupFor("batch", single) {
		t.Fatal("the PCs do not share the tokens of a single image")
	}
	want := r.forward(0, nil).out
	if !isGroupFor("next", batch) {
		t.Error("the group was dissolved while another run was open")
	}
	r.client.json("DELETE", "/v1/runs/next", nil)
	r.client.json("DELETE", "/v1/runs/batch", nil)
	if isGroupFor("batch", batch) {
		t.Fatal("the group stays for a batch")
	}
	eventually(t, "a replica on each PC", func() bool { return len(r.demand(true)) == len("a b") })
	for _, node := range []string{"a", "b"} {
		if got := r.forward(0, map[string]string{"Distorch-Replica": node, "Distorch-Replica-Only": "1"}).out; got != want || got == "" {
			t.Errorf("the replica on %s has another output than the group", node)
		}
	}
	r.client.json("DELETE", "/v1/runs/batch", nil)
	time.Sleep(time.Minute) // the demand expires
	if !isGroupFor("batch", single) {
		t.Error("single images do not get the group back")
	}
}
