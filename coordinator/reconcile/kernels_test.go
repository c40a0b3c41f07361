// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
)

const (
	plainClass     = "torch/2/x/bf16"
	attentionClass = plainClass + "+attention=lib-1"
)

// kernelNode adds a PC whose GPU has the given outcome of the trial of 8-bit attention: passed,
// slower, broken, pending, or untried as on an agent of the last release.
func (c *cluster) kernelNode(name, outcome string) *Device {
	n := c.cacheNode(name, 64e9, holdsOne)
	d := &n.Devices[0]
	d.Members = d.Classes
	trial := kernels.Trial{Kernel: kernels.Kernel{Role: kernels.Attention, Name: "int8"}, DType: "bf16", Library: "lib-1", Speedup: 1.01, Rate: 1.01e11}
	switch outcome {
	case "untried":
		return d
	case "slower":
		trial.Reason, trial.Slower = "it is slower", true
	case "pending":
		trial = kernels.Trial{Kernel: trial.Kernel, DType: "bf16", Reason: "the GPU is full", Pending: true}
	case "broken":
		trial.Reason = "it returns NaN"
	}
	d.Trials = map[string]kernels.Trials{"bf16": {trial}}
	return d
}

func (c *cluster) wantClass(t *testing.T, when, deployment, class string) {
	t.Helper()
	c.step(t)
	p := c.plan(deployment)
	if len(p.Stages) == 0 {
		t.Fatalf("%s: %s", when, p.Infeasible)
	}
	for _, s := range p.assignments() {
		if s.Class != class || (s.Kernels == "attention=int8") != (class == attentionClass) {
			t.Errorf("%s: node %s has class %s and kernels %q, want %s", when, s.Name, s.Class, s.Kernels, class)
		}
	}
}

func TestCloseRaceGivesEqualGPUsOneClass(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.kernelNode("a", "slower")
	c.kernelNode("b", "passed")
	c.deploy(fluxSpec(Spec{Precision: kernels.Fastest, Split: "tokens"}))
	c.wantClass(t, "at first", "d", attentionClass)
	if m := c.plan("d").Stages[0].Members; len(m) != 2 || m[0].Class != attentionClass || m[1].Class != attentionClass {
		t.Fatalf("members %+v", m)
	}
	c.drop("b")
	c.find("a").Incarnation += "'"
	c.wantClass(t, "after the failover to the slower one", "d", attentionClass)
	c.drop("a")
	c.step(t)
	c.kernelNode("c", "slower")
	c.wantClass(t, "after a time without nodes", "d", attentionClass)

	c.deploy(fluxSpec(Spec{Precision: kernels.Fastest}))
	c.wantClass(t, "deployed again", "d", plainClass)
	c.drop("c")
	c.kernelNode("e", "passed")
	c.wantClass(t, "after the failover to a faster one", "d", plainClass)
}

// Equal GPUs have different attention back ends under Windows and Linux.
func TestRefusedTokenSplitNamesTheClasses(t *testing.T) {
	t.Parallel()
	c := newCluster()
	for node, backend := range map[string]string{"a": "/cudnn", "b": "/flash"} {
		d := c.kernelNode(node, "untried")
		d.Classes = []string{plainClass + backend}
		d.Members = d.Classes
	}
	notes := strings.Join(Propose(c.snapshot, fluxSpec(Spec{Split: "tokens"})).Plan.Notes, "\n")
	for _, want := range []string{"different numerics classes", "has " + plainClass + "/cudnn", "has " + plainClass + "/flash"} {
		if !strings.Contains(notes, want) {
			t.Errorf("the notes lack %q: %s", want, notes)
		}
	}
}

func TestPendingTrialDoesNotFixTheKernels(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.kernelNode("a", "pending")
	if p := Propose(c.snapshot, fluxSpec(Spec{Precision: kernels.ComfyUI})); p.Err != nil || len(p.Plan.Kernels) != 1 {
		t.Errorf("a trial that cannot change the choice: %v, fixed kernels %v", p.Err, p.Plan.Kernels)
	}
	c.deploy(fluxSpec(Spec{Precision: kernels.Fastest}))
	c.wantClass(t, "before the trial", "d", plainClass)
	if notes := strings.Join(c.plan("d").Notes, "\n"); !strings.Contains(notes, "attention=int8 is not used on a device whose trial has not finished") {
		t.Errorf("notes %q", notes)
	}
	c.drop("a")
	c.kernelNode("b", "passed")
	c.wantClass(t, "in the next plan", "d", attentionClass)
}

func TestFinishedTrialGivesANewPlan(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		outcome, rebalance, class string
		moves                     int
	}{
		{"passed", "", attentionClass, 1},
		{"passed", RebalanceNever, plainClass, 0},
		{"broken", "", plainClass, 0},
		{"pending", "", plainClass, 0},
	} {
		c := newCluster()
		c.kernelNode("a", "pending")
		c.deploy(fluxSpec(Spec{Precision: kernels.Fastest, Rebalance: tc.rebalance}))
		c.wantClass(t, "before the trial", "d", plainClass)
		c.find("a").Devices[0].Trials = newCluster().kernelNode("a", tc.outcome).Trials
		c.wantClass(t, "until it is idle", "d", plainClass)
		if moves := c.goBack(t); moves != tc.moves || c.plan("d").AwaitsTrials != (moves == 0) {
			t.Errorf("%+v: %d moves, notes %q", tc, moves, c.plan("d").Notes)
		}
		c.wantClass(t, "after the trial "+tc.outcome, "d", tc.class)
	}
}

func TestRepeatedTrialRestoresAFixedKernel(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.kernelNode("a", "passed")
	c.deploy(fluxSpec(Spec{Precision: kernels.Fastest}))
	c.wantClass(t, "at first", "d", attentionClass)
	setOutcome := func(outcome string) { c.find("a").Devices[0].Trials = newCluster().kernelNode("a", outcome).Trials }
	setOutcome("pending")
	c.find("a").Incarnation += "'"
	c.wantClass(t, "after a restart with new libraries", "d", plainClass)
	setOutcome("passed")
	c.goBack(t)
	c.wantClass(t, "after the trial", "d", attentionClass)
}

func TestKernelsSurviveEviction(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.kernelNode("a", "passed")
	c.deploy(Spec{Name: "x", Model: "id-flux-bf16", Workload: Workload{Dims: words(512)}, Precision: kernels.Fastest, Cache: &CacheUse{}})
	c.play(t, "x unload")
	if len(c.plan("x").Stages) > 0 {
		t.Fatal("x is still loaded")
	}
	c.kernelNode("a", "slower")
	c.claim("x")
	c.wantClass(t, "loaded again", "x", attentionClass)
}

func TestExactUsesNoKernels(t *testing.T) {
	t.Parallel()
	for _, spec := range []Spec{{}, {Precision: kernels.ComfyUI}, {Precision: kernels.Fastest, Kernels: "attention=reference"}} {
		c := newCluster()
		c.kernelNode("a", "passed")
		c.deploy(fluxSpec(spec))
		c.wantClass(t, string(spec.Precision), "d", plainClass)
	}
}

func TestNodeWithoutAKernelIsNeverGivenIt(t *testing.T) {
	t.Parallel()
	for outcome, reason := range map[string]string{"untried": "attention=int8 was not tried", "broken": "it returns NaN"} {
		c := newCluster()
		c.kernelNode("a", "passed")
		c.kernelNode("b", outcome)
		p := Propose(c.snapshot, fluxSpec(Spec{Precision: kernels.Fastest, Split: "tokens", Numerics: "any"}))
		notes := strings.Join(p.Plan.Notes, "\n")
		if p.Err != nil || len(p.Plan.Stages[0].Members) > 0 || !strings.Contains(notes, "b/cuda:0 has other kernels") ||
			!strings.Contains(notes, reason) || !strings.Contains(notes, "a has attention=int8; b has none") {
			t.Errorf("%s: %v, stages %+v, notes %q", outcome, p.Err, p.Plan.Stages, notes)
		}
		forced := fluxSpec(Spec{Kernels: "attention=int8"})
		if p := Propose(c.snapshot, forced); p.Err != nil || !slices.ContainsFunc(p.Plan.Unused, func(u Unused) bool { return u.Node == "b" && strings.Contains(u.Reason, reason) }) {
			t.Errorf("%s, forced: %v, unused %+v", outcome, p.Err, p.Plan.Unused)
		}

		c.deploy(fluxSpec(Spec{Precision: kernels.Fastest}))
		c.step(t)
		c.drop("a")
		c.wantClass(t, outcome+", after the failover", "d", plainClass)
		if p := Propose(c.snapshot, forced); !Infeasible(p.Err) || !strings.Contains(p.Err.Error(), reason) {
			t.Errorf("%s, forced on it alone: %v", outcome, p.Err)
		}
	}
}

func TestFailedInvarianceCheckCountsOnlyForItsKernels(t *testing.T) {
	t.Parallel()
	for _, failed := range []string{plainClass, attentionClass} {
		c := newCluster()
		c.kernelNode("a", "passed").Unlike = []Unlike{{Model: "id-flux-bf16", Class: failed}}
		c.kernelNode("b", "passed")
		for precision, class := range map[kernels.Precision]string{kernels.Exact: plainClass, kernels.Fastest: attentionClass} {
			p := Propose(c.snapshot, fluxSpec(Spec{Precision: precision, Split: "tokens"}))
			if p.Err != nil || (len(p.Plan.Stages[0].Members) == 0) != (class == failed) {
				t.Errorf("precision %s after a failure of %s: %v, stages %+v", precision, failed, p.Err, p.Plan.Stages)
			}
		}
	}
}

func TestFormerPlanIsNotRestoredWithAKernelThatBroke(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.kernelNode("a", "passed")
	c.deploy(fluxSpec(Spec{Precision: kernels.Fastest}))
	c.wantClass(t, "at first", "d", attentionClass)
	c.kernelNode("a", "broken")
	c.find("a").Incarnation += "'"
	c.wantClass(t, "after the restart", "d", plainClass)
}

func TestComputeInt8KeepsItsOwnProducts(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.snapshot.Models = append(c.snapshot.Models, int8Model())
	d := c.kernelNode("a", "passed")
	d.Trials["bf16"] = append(d.Trials["bf16"], kernels.Trial{Kernel: kernels.Kernel{Role: kernels.Int8, Name: "kitchen"}, DType: "bf16", Library: "lib-1", Speedup: 2, Rate: 4e12})
	for compute, class := range map[string]string{"": plainClass + "+int8=lib-1", ComputeInt8: plainClass + ClassInt8} {
		p := Propose(c.snapshot, Spec{Name: "d", Model: "id-flux-int8", Workload: Workload{Dims: words(512)}, Precision: kernels.ComfyUI, Compute: compute})
		if p.Err != nil || p.Plan.Stages[0].Class != class {
			t.Errorf("compute %q: %v, %s; want %s", compute, p.Err, p.Plan.Numerics, class)
		}
	}
	p := Propose(c.snapshot, fluxSpec(Spec{Kernels: "int8=kitchen"}))
	if p.Err != nil || p.Plan.Stages[0].Class != plainClass || !strings.Contains(strings.Join(p.Plan.Notes, ""), "has no weights for it") {
		t.Errorf("forced on a bf16 file: %v, %s, notes %q", p.Err, p.Plan.Numerics, p.Plan.Notes)
	}
}

func TestNumericsTokensSharesTheCommonKernels(t *testing.T) {
	t.Parallel()
	for numerics, wantMembers := range map[placement.Numerics]int{"": 0, placement.NumericsAny: 0, placement.NumericsTokens: 2} {
		c := newCluster()
		c.kernelNode("a", "passed")
		c.kernelNode("b", "broken")
		setFastLinks(c)
		c.deploy(fluxSpec(Spec{Precision: kernels.Fastest, Numerics: string(numerics)}))
		c.step(t)
		s := c.plan("d").Stages[0]
		if len(s.Members) != wantMembers || slices.ContainsFunc(s.Members, func(m Member) bool { return m.Kernels != "" }) {
			t.Errorf("numerics %q: members %+v", numerics, s.Members)
		}
		if e := c.step(t); len(e) != 0 {
			t.Errorf("numerics %q: the plan changes again: %s", numerics, show(e))
		}
		c.drop("b")
		c.find("a").Incarnation += "'"
		c.wantClass(t, "alone", "d", attentionClass)
	}
}

// GPUs that have failed the test of batch invariance share tokens only on request, and never weights.
func TestNumericsTokensAllowsOnlyTokens(t *testing.T) {
	t.Parallel()
	for numerics, wantMembers := range map[placement.Numerics]int{"": 0, placement.NumericsTokens: 2} {
		c := newCluster()
		n, spec := c.node("a", 96e9), fluxSpec(Spec{Numerics: string(numerics)})
		n.gpu("cuda:0", 40e9)
		n.gpu("cuda:1", 40e9)
		for i := range n.Devices {
			if d := &n.Devices[i]; d.isDiscrete() {
				d.Classes = []string{"torch/2/cuda/bf16"}
				d.Members, d.Unlike = d.Classes, []Unlike{{Model: spec.Model, Class: d.Classes[0], Reason: "linear a differs"}}
			}
		}
		s := Propose(c.snapshot, spec).Plan.Stages[0]
		if len(s.Members) != wantMembers || len(s.Ranks) > 0 || placement.IsSeqParallelClass(s.Class) != (wantMembers > 0) {
			t.Errorf("numerics %q: %d members and %d ranks of class %s", numerics, len(s.Members), len(s.Ranks), s.Class)
		}
	}
}
