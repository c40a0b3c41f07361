// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// readyDeployment returns a model of 10 blocks that is split by layers over the machines a and b.
func readyDeployment() (*store.State, *pb.DeploymentStatus) {
	st := &store.State{Nodes: map[string]store.Entry[*pb.NodeRecord]{}, Observed: map[store.NodeOf]store.Entry[*pb.Observed]{}}
	d := &pb.DeploymentStatus{
		Ready: true,
		Spec:  &pb.DeploymentSpec{Name: "flux", Id: "id", ModelName: "flux.safetensors"},
		Plan: &pb.Plan{
			Deployment: "flux", DeploymentId: "id", Epoch: 1, Forecast: &pb.Forecast{StepSeconds: 2, ForwardSeconds: 2},
			Speedup: &pb.Speedup{NodeName: "a", Forward: 1.5, Pair: 1.8}, Numerics: "equals one device (native/1)",
		},
	}
	for i, name := range []string{"a", "b"} {
		st.Nodes[name] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Name: name, Incarnation: "1", Devices: []*pb.Device{{Name: "cuda:0", Model: "RTX 3090"}}}}
		o := &pb.Observed{DeploymentId: "id", Epoch: 1, Incarnation: "1", State: pb.Observed_READY, TotalBytes: 100}
		st.Observed[store.NodeOf{Of: "flux", Node: name}] = store.Entry[*pb.Observed]{Value: o}
		d.Observed = append(d.Observed, o)
		d.Plan.Stages = append(d.Plan.Stages, &pb.Stage{Node: name, NodeName: name, Incarnation: "1", Device: "cuda:0", FirstBlock: uint32(5 * i), Blocks: 5})
	}
	return st, d
}

func toJSON(t *testing.T, v any) string {
	t.Helper()
	data, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestDescribe(t *testing.T) {
	t.Parallel()
	type (
		state  = store.State
		status = pb.DeploymentStatus
	)
	for _, tc := range []struct {
		name   string
		change func(*state, *status)
		found  findings
		state  string
		want   []string // in the JSON
	}{
		{name: "ready", state: Ready, want: []string{"The forecast is 2.00 s per step on a and b, 1.5 times as fast as a alone.", `"troubles":[]`, `"progress":[]`, `"step_seconds":3`, `"basis":"benchmarks"`, "same image as on one device", `"searching":true`}},
		{name: "pair objective", state: Ready, change: func(_ *state, d *status) { d.Plan.Objective = "pair" }, want: []string{"1.8 times as fast"}},
		{name: "slower", state: Ready, change: func(_ *state, d *status) { d.Plan.Speedup.Forward = 0.7 }, want: []string{"a alone would be faster"}},
		{name: "needs several", state: Ready, change: func(_ *state, d *status) { d.Plan.Speedup = &pb.Speedup{} }, want: []string{"No machine could hold it alone"}},
		{name: "pinned", state: Ready, found: findings{isComplete: true, plan: &placement.Plan{Forced: true}}, want: []string{"pins or an allocation dictate"}},
		{name: "chosen split", state: Ready, change: func(_ *state, d *status) { d.Spec.Split = "tokens" }, want: []string{"It was deployed with --split tokens"}},
		{name: "out of time", state: Ready, found: findings{isComplete: true, isCutShort: true}, want: []string{"Only some changes were tried"}},
		{name: "corrected", state: Ready, change: func(_ *state, d *status) { d.Plan.Stages[0].Forecast = &pb.StageForecast{Correction: 1.2} }, want: []string{`"basis":"steps"`}},
		{name: "searched", state: Ready, found: findings{
			isComplete: true, faster: &pb.FasterPlan{Nodes: []string{"c"}, Text: "a faster plan is available"},
			gains: []report.Gain{{Kind: "kv_int8", Saved: 0.1}, {Kind: "ram", Saved: 0.001}},
			plan:  &placement.Plan{StepSeconds: 4, Band: placement.Band{Low: 3, High: 5}, IfLost: []placement.Loss{{Name: "a", Continues: true, StepSeconds: 9.8}}},
		}, want: []string{`"low_seconds":1.5,"high_seconds":2.5`, "Continues at 9.80 s per step", `"saved":0.1}]`, "distorch deploy flux --again", `"searching":false`}},
		{name: "placing", state: Placing, change: func(_ *state, d *status) { d.Ready, d.Plan = false, nil }, want: []string{"choosing machines", `"machines":[]`}},
		{name: "copying", state: Loading, change: func(_ *state, d *status) {
			d.Ready, d.Observed[1].State = false, pb.Observed_LOADING
			d.Observed[1].Copy = &pb.WeightsCopy{CopiedBytes: 3, TotalBytes: 9, From: []string{"a"}, Left: durationpb.New(52 * time.Second)}
		}, want: []string{`"text":"Loaded","done_bytes":100`, `"text":"Copying from a","done_bytes":3,"total_bytes":9,"left_seconds":52`}},
		{name: "failed", state: Failed, change: func(_ *state, d *status) {
			d.Ready, d.Observed[1].State, d.Observed[1].Message = false, pb.Observed_FAILED, "out of memory"
		}, want: []string{`"level":"error","what":"Loading failed on b: out of memory."`}},
		{name: "lost machine", state: recovering, change: func(st *state, d *status) { d.Ready = false; delete(st.Nodes, "b") }, want: []string{"The plan lost b.", `"lost":true`}},
		{name: "lost member", state: Ready, change: func(st *state, d *status) { d.Former = &pb.FasterPlan{}; delete(st.Nodes, "b") }, want: []string{"The model runs without b.", `restore the speed.","href":"#/"}]`}},
		{name: "does not fit", state: Infeasible, change: func(_ *state, d *status) {
			d.Ready, d.Plan.Stages, d.Plan.Infeasible, d.Plan.Barred = false, nil, "deployment flux: it is 2 GB short", []*pb.BarredNode{{Name: "b"}}
		}, want: []string{`"what":"It is 2 GB short.","fix":"Start distorch on b again`}},
		{name: "paused machine", state: Infeasible, change: func(_ *state, d *status) {
			d.Ready, d.Plan.Stages, d.Plan.Infeasible, d.Plan.Paused = false, nil, "deployment flux: it needs a PC that is paused", true
		}, want: []string{"Waits for a PC", `"level":"warning","what":"The model needs a PC that is paused or has another version.","fix":"It loads when`}},
		{name: "pinned to a lost machine", state: Infeasible, change: func(_ *state, d *status) {
			d.Ready, d.Plan.Stages, d.Plan.Barred, d.Spec.Pins = false, nil, []*pb.BarredNode{{Name: "b"}}, []*pb.Pin{{Node: "b", FirstBlock: 5, Blocks: 5}}
		}, want: []string{`"what":"The deployment pins blocks 5–9 to b, which is offline."`}},
		{name: "evicted", state: "evicted", change: func(_ *state, d *status) {
			d.Ready, d.Plan.Stages, d.Cache, d.Message = false, nil, &pb.CacheStatus{Location: "ram"}, "in RAM until its next use: wan needed the GPU"
			d.Spec.Client = "den"
		}, want: []string{`"state_text":"In RAM"`, "The model is in RAM until its next use", "ComfyUI loads it again"}},
	} {
		st, d := readyDeployment()
		if tc.change != nil {
			tc.change(st, d)
		}
		v := describe(st, d, tc.found)
		got := toJSON(t, v)
		if v.State != tc.state || strings.Contains(got, "null") {
			t.Errorf("%s: want the state %s and no null: %s", tc.name, tc.state, got)
		}
		for _, want := range tc.want {
			if !strings.Contains(got, want) {
				t.Errorf("%s: no %s in %s", tc.name, want, got)
			}
		}
	}
}

func TestLayout(t *testing.T) {
	t.Parallel()
	members := []*pb.Member{{Node: "a", NodeName: "a", Share: 0.6}, {Node: "b", NodeName: "b", Share: 0.4, Tiers: []*pb.BlockTier{{FirstBlock: 8, Blocks: 2, Kind: pb.BlockTier_RAM}}}}
	var replicas []*pb.Stage
	for i := range 64 {
		name := fmt.Sprint("pc-", i)
		replicas = append(replicas, &pb.Stage{Node: name, NodeName: name, Blocks: 10, Pipeline: uint32(i)})
	}
	for _, tc := range []struct {
		stages []*pb.Stage
		want   string
	}{
		{[]*pb.Stage{{NodeName: "a", Blocks: 10, Tiers: []*pb.BlockTier{{FirstBlock: 3, Blocks: 2, Kind: pb.BlockTier_REMOTE, NodeName: "c"}}}},
			"The whole model runs on a.|a 1 1 device0+3 remote3+2 device5+5"},
		{[]*pb.Stage{{NodeName: "a", Blocks: 10, Split: "tokens", Members: members}}, "The model is split by tokens.|a 0.6 1 device0+10|b 0.4 1 device0+8 ram8+2"},
		{[]*pb.Stage{{NodeName: "a", Blocks: 4, Ranks: []*pb.Rank{{Share: 0.5}, {Share: 0.5}}}, {NodeName: "b", FirstBlock: 4, Blocks: 6}},
			"The model is split by layers and split by weights.|a 1 0.5 device0+4|a 1 0.5 device0+4|b 1 1 device4+6"},
		{replicas, "The model is copied to 64 replicas.|pc-0 1 1 device0+10"},
	} {
		l := layoutOf(&store.State{}, &pb.Plan{Stages: tc.stages})
		got := []string{l.Summary}
		for _, replica := range l.Replicas {
			for _, r := range replica.Rows {
				got = append(got, fmt.Sprintf("%s %g %g", r.Machine, r.Tokens, r.Weights))
				for _, x := range r.Ranges {
					got[len(got)-1] += fmt.Sprintf(" %s%d+%d", x.Tier, x.FirstBlock, x.Blocks)
				}
			}
		}
		if strings.Join(got, "|") != tc.want || l.Blocks != 10 {
			t.Errorf("got %q with %d blocks, want %q", got, l.Blocks, tc.want)
		}
	}
}

func TestLossesOfALargePlanAreGrouped(t *testing.T) {
	t.Parallel()
	p := &pb.Plan{IfLost: []*pb.NodeLoss{{Node: "first", Consequence: "stops: 5 GB short"}}}
	for i := range 63 {
		p.IfLost = append(p.IfLost, &pb.NodeLoss{Node: fmt.Sprint("pc-", i), Consequence: "continues at 2 s/it"})
	}
	if got := lossesOf(p, findings{}); len(got) != 2 || got[0].Continues || !got[1].Continues || !strings.HasPrefix(got[1].Machines, "one of pc-0") {
		t.Errorf("got %+v", got)
	}
}

func TestPartsAppearWithTheirModel(t *testing.T) {
	t.Parallel()
	part := func(name, client, role, file string) *pb.DeploymentSpec {
		return &pb.DeploymentSpec{Name: name, Client: client, Model: file, Recorded: &pb.RecordedModel{Part: role}}
	}
	specs := []*pb.DeploymentSpec{ // in the order of their last use
		part("t5", "den", "text_encoder", "1"), {Name: "sdxl", Client: "den", Model: "2"}, part("sdxl-vae", "den", "vae", "2"),
		part("umt5", "den", "text_encoder", "3"), {Name: "wan", Client: "den", Model: "4"}, {Name: "wan.low", Client: "den", First: "wan"},
		part("other", "attic", "vae", "5"),
	}
	objects, all := map[string]*Deployment{}, []*pb.DeploymentStatus{}
	for _, s := range specs {
		objects[s.Name], all = &Deployment{}, append(all, &pb.DeploymentStatus{Spec: s})
	}
	linkParts(objects, all, func(name string) int64 {
		return int64(slices.IndexFunc(specs, func(s *pb.DeploymentSpec) bool { return s.Name == name }))
	})
	if got := fmt.Sprint(objects["wan"].Parts, objects["sdxl"].Parts); got != "[umt5 wan.low] [sdxl-vae]" || objects["umt5"].PartOf != "wan" || objects["other"].PartOf != "" {
		t.Errorf("got %s", got)
	}
}

// fakeCluster has one deployment.
type fakeCluster struct {
	mu     sync.Mutex
	state  *store.State
	status *pb.DeploymentStatus
}

func (c *fakeCluster) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return &pb.StatusResponse{Deployments: []*pb.DeploymentStatus{c.status}}, nil
}

func (c *fakeCluster) State(context.Context) (*store.State, <-chan struct{}, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state, nil, nil
}
func (*fakeCluster) Changed() <-chan struct{}                       { return nil }
func (*fakeCluster) PlanningInputs(*store.State) reconcile.Snapshot { return reconcile.Snapshot{} }
func (*fakeCluster) LastUsed(*store.State, string) int64            { return 0 }

func TestSearchesRunInTheBackgroundAndAreCached(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &fakeCluster{}
		c.state, c.status = readyDeployment()
		p, searches := NewPublisher(c, slog.New(slog.DiscardHandler)), 0
		p.search = func(_ context.Context, _ *store.State, _ *pb.DeploymentStatus, save func(findings)) {
			searches++
			time.Sleep(time.Second)
			save(findings{isComplete: true})
		}
		watch := func(wantSearches int, wantSearchingAtFirst bool) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute+time.Second)
			defer cancel()
			var searching []bool
			p.Run(ctx, func(_ string, objects map[string]any) {
				if d, ok := objects["flux"].(*Deployment); ok {
					searching = append(searching, d.IsSearching)
				}
			})
			if searches != wantSearches || searching[0] != wantSearchingAtFirst || searching[len(searching)-1] {
				t.Errorf("%d searches, want %d; searching: %v", searches, wantSearches, searching)
			}
		}
		watch(1, true)
		watch(1, false)
		c.state.Nodes["c"] = store.Entry[*pb.NodeRecord]{Revision: 9}
		watch(2, false) // the earlier findings are shown meanwhile
		c.status.Plan.Epoch++
		watch(3, true)
		if len(p.found) != 1 {
			t.Errorf("%d findings are kept for one plan", len(p.found))
		}
	})
}

func TestRunDoesNotWaitForASearch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &fakeCluster{}
		c.state, c.status = readyDeployment()
		p, started, finish := NewPublisher(c, slog.New(slog.DiscardHandler)), make(chan struct{}, 2), make(chan struct{})
		p.search = func(_ context.Context, _ *store.State, _ *pb.DeploymentStatus, save func(findings)) {
			started <- struct{}{}
			<-finish
			save(findings{isComplete: true})
		}
		for range 2 { // the second watcher finds the search of the first still running
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			p.Run(ctx, func(string, map[string]any) {
				if ctx.Err() != nil {
					t.Error("objects were published after the watcher had left")
				}
			})
			cancel()
		}
		close(finish)
		synctest.Wait()
		if len(started) != 1 {
			t.Errorf("%d searches ran at once, want 1", len(started))
		}
	})
}

func TestOverview(t *testing.T) {
	t.Parallel()
	if got := overviewOf(nil).Headline; got != "No model is deployed." {
		t.Errorf("without deployments: %q", got)
	}
	st, d := readyDeployment()
	ready := describe(st, d, findings{})
	d.Ready, d.Plan.Stages, d.Plan.Infeasible = false, nil, "it is 2 GB short"
	o := overviewOf(map[string]*Deployment{"a": ready, "b": ready, "c": describe(st, d, findings{})})
	if o.Headline != "2 models are ready and 1 cannot run." || len(o.Troubles) != 1 || o.Troubles[0].Href != "#/deployments/c" {
		t.Errorf("got %+v", o)
	}
}

func TestReasonsKeepTheSpellingOfAMachine(t *testing.T) {
	plan := &pb.Plan{Stages: []*pb.Stage{{NodeName: "attic"}}, Notes: []string{"attic: its GPU is full", "a copy is loading"}}
	got := strings.Join(reasonsOf(&pb.DeploymentStatus{Plan: plan}), " ")
	if want := "attic: its GPU is full. A copy is loading."; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
