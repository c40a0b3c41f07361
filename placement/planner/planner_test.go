// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"encoding/json"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/whatif"
)

func parseCluster(t *testing.T, text string) cluster.Cluster {
	t.Helper()
	c, err := cluster.Parse("test.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// pcs returns PCs named a, b and so on, each with 64 GB of RAM and one GPU.
func pcs(t *testing.T, nic string, gpus ...string) cluster.Cluster {
	t.Helper()
	text := "version: 1\nnodes:\n"
	for i, gpu := range gpus {
		text += fmt.Sprintf("  - {name: %c, nic: %s, ram: 64GB, devices: [{device: %s}]}\n", 'a'+i, nic, gpu)
	}
	return parseCluster(t, text)
}

// question is what `distorch plan --model MODEL --cluster FILE` asks.
func question(t *testing.T, model string, c cluster.Cluster) planner.Question {
	t.Helper()
	m, _, err := planner.LookupModel(model)
	if err != nil {
		t.Fatal(err)
	}
	constraints := placement.Constraints{Split: placement.SplitAuto, Numerics: placement.NumericsStable}
	return planner.Question{
		Source: &planner.Offline{Model: m, Cluster: c, Constraints: constraints, NoteNumerics: true},
		Tables: m.Defaults(whatif.Tables{}), Usual: m.Usual(),
		Options: planner.Options{DefaultWorkload: true, DefaultObjective: true, ReportUsual: true, Verdict: true},
	}
}

func offline(q planner.Question) *planner.Offline {
	s, _ := q.Source.(*planner.Offline)
	return s
}

func answer(t *testing.T, q planner.Question) *planner.Report {
	t.Helper()
	r, err := planner.Answer(q)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestVerdicts(t *testing.T) {
	small := parseCluster(t, "version: 1\nnodes:\n  - {name: 'pc{1..2}', nic: 1gbps, devices: [{device: rtx3090}]}\n")
	for _, c := range []struct {
		name, model string
		cluster     cluster.Cluster
		edit        func(*planner.Question)
		outcome     planner.Outcome
		kind        planner.Kind
		text        string
	}{
		{"a slow second PC", "wan2.2-14b", pcs(t, "1gbps", "rtx4090", "rtx3060"), nil, planner.OutcomeQueueOnly, planner.KindOneHost,
			"b does not speed up one video; a queue is 16 % faster than on a alone."},
		{"equal GPUs with guidance", "wan2.2-14b", pcs(t, "1gbps", "rtx4090", "rtx4090"), nil, planner.OutcomeFaster, planner.KindReplicas,
			"a and b together make one video 2.0 times as fast as a alone; a queue is 2.0 times as fast."},
		{"a fast link without guidance", "wan2.1-14b-lightning", pcs(t, "10gbps", "rtx3090", "rtx3090", "rtx3050-laptop"), nil, planner.OutcomeFaster, planner.KindTokens,
			"One video does not use c."},
		{"a limit of one node", "wan2.2-14b", pcs(t, "1gbps", "rtx4090", "rtx4090"), func(q *planner.Question) { q.Limits.MaxNodes = 1 }, planner.OutcomeNoGain, planner.KindOneHost,
			"Within the given limits: b does not speed up one video or a queue"},
		{"one GPU", "flux1-dev", pcs(t, "1gbps", "rtx4090"), nil, planner.OutcomeOneMachine, planner.KindOneHost, "a is the only usable PC"},
		{"two GPUs in one PC", "flux1-dev", pcs(t, "1gbps", "rtx5090, count: 2"), nil, planner.OutcomeFaster, planner.KindTokens, "than a/cuda:0 alone"},
		{"too large for one PC", "qwen-image", small, nil, planner.OutcomeNeedsSeveral, planner.KindLayers, "does not fit on one machine"},
		{"pins", "flux1-dev", pcs(t, "1gbps", "rtx4090", "rtx3060"), func(q *planner.Question) {
			offline(*q).Constraints.Pins = []placement.Pin{{Node: "a", Count: 40}, {Node: "b", Count: 17}}
		}, planner.OutcomeSlower, planner.KindLayers, "times as slow as on a alone"},
	} {
		t.Run(c.name, func(t *testing.T) {
			q := question(t, c.model, c.cluster)
			if c.edit != nil {
				c.edit(&q)
			}
			r := answer(t, q)
			v := r.Verdict
			if v.Outcome != c.outcome || v.Kind != c.kind || !strings.Contains(v.Text, c.text) {
				t.Errorf("%s, %s: %s\nwant %s, %s: %s", v.Outcome, v.Kind, v.Text, c.outcome, c.kind, c.text)
			}
			if v.StepSeconds != r.Plan.StepSeconds || v.Band != r.Plan.Band || v.ImageSeconds != float64(v.Request.Steps)*v.StepSeconds {
				t.Errorf("the verdict has %+v, the plan %g s", v.Times, r.Plan.StepSeconds)
			}
			for _, k := range v.Kinds {
				if k.Fits == (k.Reason != "") || k.Fits && c.outcome != planner.OutcomeSlower && k.StepSeconds < v.StepSeconds*0.999 {
					t.Errorf("%+v beside the best plan's %g s", k, v.StepSeconds)
				}
			}
			checkJSON(t, r)
		})
	}
}

// checkJSON validates a report against the schema, and checks that its verdict and rows survive the encoding.
func checkJSON(t *testing.T, r *planner.Report) {
	t.Helper()
	schema, err := jsonschema.NewCompiler().Compile(filepath.Join("..", "..", "docs", "schema", "plan.schema.json"))
	if err != nil {
		t.Fatal(err)
	}
	data, err := json.Marshal(r)
	if err != nil {
		t.Fatal(err)
	}
	var doc any
	if err := json.Unmarshal(data, &doc); err != nil {
		t.Fatal(err)
	}
	if err := schema.Validate(doc); err != nil {
		t.Error(err)
	}
	back, err := planner.ParseReport(data)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(r.Verdict, back.Verdict) + cmp.Diff(r.WhatIf, back.WhatIf); diff != "" {
		t.Error(diff)
	}
}

// TestEachKindIsOfItsKind: a kind is listed even if one host is faster.
func TestEachKindIsOfItsKind(t *testing.T) {
	v := answer(t, question(t, "flux1-dev", pcs(t, "1gbps", "rtx3090", "rtx3090"))).Verdict
	got := map[planner.Kind]int{}
	for _, k := range v.Kinds {
		got[k.Kind] = len(k.Nodes)
		if split := k.Kind == planner.KindLayers || k.Kind == planner.KindTokens; split && k.Speedup >= 1 {
			t.Errorf("%s on 1 GbE has a speed-up of %g", k.Kind, k.Speedup)
		}
	}
	want := map[planner.Kind]int{planner.KindOneHost: 1, planner.KindLayers: 2, planner.KindTokens: 2, planner.KindTensor: 0, planner.KindReplicas: 2}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("nodes by kind:\n%s", diff)
	}
}

// TestIslandNodes: a plan over an island lists the island's nodes.
func TestIslandNodes(t *testing.T) {
	c := pcs(t, "200gbps", "h100", "h100")
	c.Groups = []placement.Group{{Name: "fabric", Kind: placement.GroupIsland, Nodes: []placement.NodeID{"a", "b"}, BytesPerSecond: 25e9, Latency: 5e-6}}
	tensor := answer(t, question(t, "flux1-dev", c)).Verdict.Kinds[3]
	if diff := cmp.Diff([]string{"a", "b"}, tensor.Nodes); diff != "" || tensor.Kind != planner.KindTensor {
		t.Errorf("%+v\n%s", tensor, diff)
	}
}

// TestSuggestionsHaveKinds: programs need not parse the sentences of --explain.
func TestSuggestionsHaveKinds(t *testing.T) {
	q := question(t, "flux1-dev", pcs(t, "1gbps", "rtx3090", "rtx3060"))
	q.Explain = true
	r := answer(t, q).Plan
	if a := r.Alternatives[0]; a.What != "without a" || a.Kind != "without_node" || a.Node != "a" {
		t.Errorf("%+v", a)
	}
	if g := r.Sensitivity[0]; g.Change != "10 Gbit/s on every network" || g.Kind != "network" || g.BytesPerSecond != 1.175e9 {
		t.Errorf("%+v", g)
	}
}

func TestIdleLimitsChangeNothing(t *testing.T) {
	for _, name := range []string{"home-two-pcs-10gbe", "mixed-three-pcs-wifi"} {
		q := question(t, "qwen-image", exampleCluster(t, name))
		q.Explain, q.Changes = true, []string{"add node new: rtx4090,ram=64GB"}
		want := answer(t, q)
		checkJSON(t, want)
		for _, limits := range []planner.Limits{{MaxNodes: 9}, {MaxPipelines: 9}, {MaxDegree: 9}} {
			q.Limits = limits
			if diff := cmp.Diff(want, answer(t, q)); diff != "" {
				t.Errorf("%s with %+v:\n%s", name, limits, diff)
			}
		}
	}
}

// TestAddedNodeEqualsFile: a PC that a change adds is planned like the same PC in a cluster file.
func TestAddedNodeEqualsFile(t *testing.T) {
	for _, nic := range []string{"10gbps", "wifi6"} {
		q := question(t, "wan2.1-14b", pcs(t, nic, "rtx3090"))
		q.Changes = []string{"add node b: rtx3090,ram=64GB,nic=" + nic, "ram a=64GB", "objective=latency"}
		r := answer(t, q)
		file := answer(t, question(t, "wan2.1-14b", pcs(t, nic, "rtx3090", "rtx3090")))
		if row := r.WhatIf[1]; row.StepSeconds != file.Plan.StepSeconds || row.Peak != file.Plan.Stages[0].Peak {
			t.Errorf("%s: added: %g s, %s; in a file: %g s, %s", nic, row.StepSeconds, row.Peak, file.Plan.StepSeconds, file.Plan.Stages[0].Peak)
		}
		if c := r.Verdict.WhatIf; len(c) != 2 || c[0].Speedup < 1.9 || math.Abs(c[0].QueueStepSeconds/file.Verdict.QueueStepSeconds-1) > 1e-9 || c[1].Speedup != 1 {
			t.Errorf("%s: %+v", nic, c)
		}
		checkJSON(t, r)
	}
}

// TestLimitBindsAfterChange: a limit that the cluster cannot reach still holds for a node that a change adds.
func TestLimitBindsAfterChange(t *testing.T) {
	q := question(t, "wan2.1-14b", pcs(t, "1gbps", "rtx3090"))
	q.Limits.MaxNodes, q.Changes = 1, []string{"add node b: rtx3090,ram=64GB"}
	if row := answer(t, q).WhatIf[1]; len(row.Nodes) != 1 {
		t.Errorf("%+v", row)
	}
}

// TestReportedRequest: without ReportUsual the plan keeps the asked request, and the verdict is the same.
func TestReportedRequest(t *testing.T) {
	q := question(t, "qwen-image-edit", pcs(t, "1gbps", "rtx4090", "rtx4090"))
	q.Steps, q.Changes = 8, []string{"remove b"}
	usual := answer(t, q)
	q.ReportUsual = false
	asked := answer(t, q)
	if diff := cmp.Diff(usual.Verdict, asked.Verdict); diff != "" {
		t.Error(diff)
	}
	got := []string{asked.Plan.Objective, asked.Plan.Workload, usual.Plan.Objective, usual.Plan.Workload, usual.Verdict.Request.String()}
	want := []string{"latency", "1328x1328", "pair", "1024x1024,ref=1024x1024", "1024x1024, 1 reference image, 8 steps, with guidance (CFG above 1)"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

func TestRefusals(t *testing.T) {
	for want, edit := range map[string]func(*planner.Question){
		"steps is -1":         func(q *planner.Question) { q.Steps = -1 },
		"steps is 10001":      func(q *planner.Question) { q.Steps = 10001 },
		"give at most 64":     func(q *planner.Question) { q.Changes = make([]string, 65) },
		"max nodes is -1":     func(q *planner.Question) { q.Limits.MaxNodes = -1 },
		"not as int8":         func(q *planner.Question) { offline(*q).Arithmetic.Int8 = true },
		`no device "rtx9090"`: func(q *planner.Question) { q.Changes = []string{"add a/cuda:1=rtx9090"} },
	} {
		q := question(t, "flux1-dev", pcs(t, "1gbps", "rtx4090"))
		edit(&q)
		if r, err := planner.Answer(q); r != nil || err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestUsualRequests(t *testing.T) {
	for name, want := range map[string]planner.Usual{
		"flux1-dev":                   {Published: "flux1-dev", Workload: "1024x1024", Steps: 20},
		"flux1-kontext-dev":           {Published: "flux1-dev", Workload: "1024x1024", Steps: 20, Reference: true},
		"qwen-image":                  {Published: "qwen-image", Workload: "1328x1328", Steps: 30, Guidance: true},
		"qwen-image-edit":             {Published: "qwen-image", Workload: "1024x1024", Steps: 40, Guidance: true, Reference: true},
		"Qwen-Image-Lightning-8steps": {Published: "qwen-image", Workload: "1328x1328", Steps: 8},
		"wan2.2-14b-lightx2v":         {Published: "wan2.2-14b", Workload: "832x480,frames=81", Steps: 4, IsPair: true},
		"ltx-2.3":                     {Published: "ltx-2.3", Workload: "1280x704,frames=121", Steps: 20, Guidance: true},
		"ltx-2.3-22b-distilled-fp8":   {Published: "ltx-2.3", Workload: "1280x704,frames=121", Steps: 8},
	} {
		m, err := planner.LookupPublished(name)
		if err != nil {
			t.Fatal(err)
		}
		got := m.Usual()
		if want.FrameStep = m.Params().Traits().Latent.Frames; got != want {
			t.Errorf("%s: %+v, want %+v", name, got, want)
		}
	}
	wan, err := planner.LookupPublished("wan2.2-5b")
	if err != nil {
		t.Fatal(err)
	}
	// A file with any name is recognised by its hyper-parameters, and a LoRA can change its steps.
	want := planner.Usual{Published: "wan2.2-5b", Workload: "1280x704,frames=121,tokens=512", Steps: 6, FrameStep: 4}
	if got := planner.UsualRequest(wan.Params(), "my-merge.safetensors", "turbo_6step.safetensors"); got != want {
		t.Errorf("a renamed file: %+v, want %+v", got, want)
	}
}

// TestExampleWorkflows: every model file in the node pack's examples is known by its name, with the example's steps
// and guidance.
func TestExampleWorkflows(t *testing.T) {
	files, err := filepath.Glob("../../comfyui/example_workflows/api/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("%d workflows, %v", len(files), err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var nodes map[string]struct{ Inputs map[string]any }
		if err := json.Unmarshal(text, &nodes); err != nil {
			t.Fatal(err)
		}
		name, steps, cfg := "", 0.0, 1.0
		for _, n := range nodes {
			if s, ok := n.Inputs["model"].(string); ok && strings.HasSuffix(s, ".safetensors") && !strings.HasSuffix(s, "demo.safetensors") {
				name = max(name, s)
			}
			ownSteps, _ := n.Inputs["steps"].(float64)
			ownCFG, _ := n.Inputs["cfg"].(float64)
			steps, cfg = max(steps, ownSteps), max(cfg, ownCFG)
		}
		if name == "" {
			continue
		}
		m, err := planner.LookupPublished(name)
		if err != nil {
			t.Errorf("%s: %v", file, err)
		} else if u := m.Usual(); u.Guidance != (cfg > 1) || steps > 0 && u.Steps != int(steps) {
			t.Errorf("%s has %g steps and CFG %g, the usual request of %s is %+v", file, steps, cfg, name, u)
		}
	}
}
