// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// recordedChain returns a recorded model of linear layers in bf16, one per block, that reads 4096 tokens.
// Block i has the widths i and i+1. The stored dtype is that of its file.
func recordedChain(t *testing.T, stored tensor.DType, widths []int) *Recorded {
	t.Helper()
	return recordedChainIn(t, "bfloat16", stored, widths)
}

// recordedChainIn is recordedChain for a dtype of PyTorch.
func recordedChainIn(t *testing.T, dtype string, stored tensor.DType, widths []int) *Recorded {
	t.Helper()
	return recordedChainOf(t, dtype, stored, widths, 4096)
}

// recordedChainOf is recordedChainIn for a number of tokens.
func recordedChainOf(t *testing.T, dtype string, stored tensor.DType, widths []int, tokens int) *Recorded {
	t.Helper()
	layout := func(rows, columns int) []any { return []any{dtype, []int{rows, columns}, []int{columns, 1}, 0} }
	blocks, shapes := len(widths)-1, map[string]tensor.Shape{}
	var calls, weights, ops []any
	for i := range blocks {
		name := fmt.Sprintf("blocks.%d.weight", i)
		shapes[name] = tensor.Shape{int64(widths[i+1]), int64(widths[i])}
		weights = append(weights, []any{0, name, dtype, shapes[name]})
		calls = append(calls, map[string]any{"op": "linear.default", "args": []any{}, "results": []any{[]any{layout(tokens, widths[i+1]), nil}}})
		ops = append(ops, []int{i, blocks + i, i})
	}
	text, err := json.Marshal(map[string]any{
		"version": 1, "files": []string{strings.Repeat("a", 64)}, "calls": calls, "weights": weights,
		"inputs": []any{layout(tokens, widths[0])}, "ops": ops, "outputs": []int{2 * blocks},
	})
	if err != nil {
		t.Fatal(err)
	}
	g, err := recording.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	table, err := recording.NewTable([]*recording.Graph{g}, func(_, name string) (recording.Stored, bool) {
		return recording.Stored{DType: stored, Shape: shapes[name]}, true
	}, recording.Options{})
	if err != nil {
		t.Fatal(err)
	}
	return &Recorded{Part: PartDiffusion, Files: []RecordedFile{{ID: "id-flux-bf16"}}, Blocks: table.Encode(), Model: &Model{
		Graph: table.Model(), Digest: table.Digest(), Stored: table.Stored(), RecordingVersion: 1, Activation: float64(table.Activation),
	}}
}

// recordedSpec returns a spec of 24 equal blocks with 12.9 GB of weights.
func recordedSpec(t *testing.T) Spec {
	return Spec{Name: "r", ID: "r", Model: "id-flux-bf16", Recorded: recordedChain(t, tensor.BF16, slices.Repeat([]int{16384}, 25))}
}

// torchNode adds a node whose GPUs compute recorded graphs, and whose CPU does not.
func (c *cluster) torchNode(name string, ram uint64, gpus ...uint64) *Node {
	n := c.node(name, ram)
	for i, memory := range gpus {
		n.gpu(fmt.Sprint("cuda:", i), memory)
		n.Devices[i+1].RecordingVersion = 1
	}
	n.HostMemory = ram
	return n
}

func TestRecordedModelNeedsPyTorch(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.node("native", 100e9)
	c.node("old", 100e9).gpu("cuda:0", 80e9)
	spec := recordedSpec(t)
	if p := Propose(c.snapshot, spec); !Infeasible(p.Err) || !strings.Contains(p.Err.Error(), "DISTORCH_AGENT_ENGINE=torch") {
		t.Errorf("without PyTorch: %v", p.Err)
	}
	c.torchNode("a", 4e9, 9e9)
	c.torchNode("b", 4e9, 9e9).Devices[1].Classes = []string{"torch/3/x/bf16"}
	spec.Recorded.Ignored = []string{"split tokens"}
	p := Propose(c.snapshot, spec)
	if p.Err != nil || len(p.Plan.Stages) != 2 || p.Plan.Graph != spec.Recorded.Model.Digest {
		t.Fatalf("%v: %s", p.Err, show([]Effect{{Plan: &p.Plan}}))
	}
	got := show([]Effect{{Plan: &p.Plan}}) + strings.Join(p.Plan.Notes, "\n")
	for _, want := range []string{
		"torch/2/x/bf16/recorded", "torch/3/x/bf16/recorded", "stable for this plan (2 classes", "split tokens is not used",
		"device cpu: the recorded model flux-bf16 needs PyTorch", "device cuda:0: its engine does not read the format of this recorded model",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in:\n%s", want, got)
		}
	}
}

func TestRecordedModelIsOffloaded(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*Spec, *Node){
		"a small GPU":  func(_ *Spec, n *Node) { n.Devices[1].Allocatable = 9e9 },
		"virtual VRAM": func(s *Spec, _ *Node) { s.VirtualVRAM = 6e9 },
		"allocation":   func(s *Spec, _ *Node) { s.Allocation = "#cuda:0;6gb;cpu" },
	} {
		c, spec := newCluster(), recordedSpec(t)
		change(&spec, c.torchNode("a", 30e9, 24e9))
		p := Propose(c.snapshot, spec)
		if bytes := offloadedBytes(&p.Plan); p.Err != nil || bytes < 5e9 || bytes > 8e9 {
			t.Errorf("%s: %v, %d bytes are offloaded", name, p.Err, bytes)
		}
	}
}

func TestFP8EncoderStaysInFP8(t *testing.T) {
	t.Parallel()
	for part, wantsStored := range map[string]bool{"text_encoder": true, PartDiffusion: false} {
		c, spec := newCluster(), recordedSpec(t)
		c.torchNode("a", 30e9, 24e9)
		spec.DType, spec.Recorded = "f32", recordedChainIn(t, "float32", tensor.F8E4M3, slices.Repeat([]int{8192}, 25))
		spec.Recorded.Part = part
		if p := Propose(c.snapshot, spec); p.Err != nil || p.Plan.Stages[0].Stored != wantsStored {
			t.Errorf("%s: %v: %s", part, p.Err, show([]Effect{{Plan: &p.Plan}}))
		}
		c = newCluster()
		c.node("a", 30e9).Devices[0].RecordingVersion = 1
		if p := Propose(c.snapshot, spec); p.Err != nil || p.Plan.Stages[0].Stored != wantsStored {
			t.Errorf("%s on a CPU: %v: %s", part, p.Err, show([]Effect{{Plan: &p.Plan}}))
		}
	}
}

func TestRecordedWeightsHaveTheirOwnDType(t *testing.T) {
	t.Parallel()
	c, spec := newCluster(), recordedSpec(t)
	c.torchNode("a", 30e9, 20e9)
	spec.DType = "f32"
	if p := Propose(c.snapshot, spec); p.Err != nil || offloadedBytes(&p.Plan) > 0 || p.Plan.Stages[0].Stored {
		t.Errorf("%v: weights that are read in bf16 count as f32: %s", p.Err, show([]Effect{{Plan: &p.Plan}}))
	}
	c.find("a").Devices[1].Allocatable = 10e9
	spec.DType, spec.Fit, spec.Recorded = "bf16", "strict", recordedChain(t, tensor.F8E4M3, slices.Repeat([]int{16384}, 25))
	if p := Propose(c.snapshot, spec); p.Err != nil || !p.Plan.Stages[0].Stored {
		t.Errorf("%v: a quantised file is not kept in its format: %s", p.Err, show([]Effect{{Plan: &p.Plan}}))
	}
}

// A U-Net has about 100 blocks of many sizes.
func TestUnequalBlocksAreForecastByTheirSum(t *testing.T) {
	t.Parallel()
	widths, flops, weights := []int{1024}, 0.0, 0.0
	for i := range 100 {
		widths = append(widths, 1024*(1+(i*7+i/10)%12))
		elements := float64(widths[i] * widths[i+1])
		flops, weights = flops+2*4096*elements, weights+2*elements
	}
	spec := recordedSpec(t)
	spec.Recorded = recordedChain(t, tensor.BF16, widths)
	for _, gpus := range [][]float64{{1.3}, {0.6, 0.6, 0.6}, {0.6}} { // as parts of the weights
		c := newCluster()
		for i, part := range gpus {
			c.torchNode(fmt.Sprint("n", i), 30e9, uint64(part*weights))
		}
		c.deploy(spec)
		c.step(t)
		c.room(t)
		p := c.plan("r")
		if want := flops / 2e12; math.Abs(p.Forecast.Compute/want-1) > 0.15 {
			t.Errorf("GPUs %v: computing is forecast at %.2f s, and the FLOPs take %.2f s: %s", gpus, p.Forecast.Compute, want, p.Infeasible)
		}
		if offloads := offloadedBytes(p) > 0; len(gpus) == 1 && offloads != (gpus[0] < 1) {
			t.Errorf("GPUs %v: %d bytes are offloaded", gpus, offloadedBytes(p))
		}
	}
}

func TestRecordedModelNeedsAllItsFiles(t *testing.T) {
	t.Parallel()
	c, spec := newCluster(), recordedSpec(t)
	c.torchNode("a", 4e9, 24e9)
	c.torchNode("b", 4e9, 24e9).Link.BytesPerSecond = 1e8
	spec.Recorded.Files = append(spec.Recorded.Files, RecordedFile{ID: "id-tiny"}, RecordedFile{ID: "upload", Brought: true})
	c.snapshot.Holders = slices.DeleteFunc(c.snapshot.Holders, func(h Holder) bool { return h.Node == "n-b" && h.Model == "id-tiny" })
	c.snapshot.Models[0].FileBytes, c.snapshot.Models[2].FileBytes = 9, 1
	setContent := func(content string) {
		for i := range c.snapshot.Holders {
			if h := &c.snapshot.Holders[i]; h.Model == "id-tiny" {
				h.Content, h.Sums = content, "s"
			}
		}
	}
	p := Propose(c.snapshot, spec) // No node can give the file before it is hashed.
	if text := show([]Effect{{Plan: &p.Plan}}); !strings.Contains(text, "it has no file of tiny") {
		t.Errorf("a node without the second file: %s", text)
	}

	setContent("first")
	spec.Excludes = []string{"a"}
	p = Propose(c.snapshot, spec)
	if want := 12.9e9 * (0.9/1e9 + 0.1/1e8); p.Err != nil || math.Abs(p.Plan.Forecast.Load/want-1) > 0.05 || p.Plan.Recorded.Files[1].Content != "first" {
		t.Errorf("%v: loading takes %.1f s, want %.1f s; files %v", p.Err, p.Plan.Forecast.Load, want, p.Plan.Recorded.Files)
	}

	spec.Excludes = []string{"b"}
	c.deploy(spec)
	c.step(t)
	setContent("second")
	if effects := c.step(t); !strings.Contains(show(effects), "another content of tiny") || c.plan("r").Recorded.Files[1].Content != "second" {
		t.Errorf("after the second file changed: %s", show(effects))
	}
}

func TestRecordedModelHasItsOwnCorrection(t *testing.T) {
	t.Parallel()
	c, spec := newCluster(), recordedSpec(t)
	size := spec.Recorded.Model.Activation
	c.torchNode("a", 4e9, 24e9).Devices[1].Feedback = []Feedback{
		{DType: "bf16", Elements: size, Ratio: 3}, {DType: "bf16", Elements: size, Ratio: 2, Kernels: recording.FeedbackKernels("")},
	}
	if p := Propose(c.snapshot, spec); p.Err != nil || p.Plan.Stages[0].Forecast.Correction != 2 {
		t.Errorf("%v: %+v", p.Err, p.Plan.Stages)
	}
}

func TestRecordedModelMayHaveOnlyUploads(t *testing.T) {
	t.Parallel()
	c, spec := newCluster(), recordedSpec(t)
	c.torchNode("a", 4e9, 24e9)
	spec.Model, spec.Recorded.Files = "digest", []RecordedFile{{ID: "digest", Name: "upload", Brought: true}}
	c.deploy(spec)
	if effects := c.step(t); !c.plan("r").hasStages() || c.plan("r").ModelName != "upload" {
		t.Error(show(effects))
	}
}

func TestRecordedModelFailsOverAndBack(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.torchNode("a", 4e9, 24e9)
	c.deploy(recordedSpec(t))
	c.step(t)
	c.torchNode("b", 4e9, 24e9)
	c.drop("a")
	c.step(t)
	c.plan("r").Former.Recorded = &Recorded{Part: PartDiffusion} // as it is stored
	c.torchNode("a", 4e9, 24e9)
	back := PlanReturn(c.snapshot, "r")
	if !back.Exact || back.Effects[0].Plan.Stages[0].Name != "a" || len(back.Effects[0].Plan.Recorded.Blocks) == 0 {
		t.Errorf("the return is %+v", back)
	}
}

func TestOnlyOneFormOfAModelIsLoaded(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.torchNode("a", 200e9, 200e9)
	for _, part := range []string{PartDiffusion, "vae"} {
		spec := recordedSpec(t)
		spec.Name, spec.Recorded.Part, spec.Cache = part, part, &CacheUse{}
		c.deploy(spec)
	}
	for _, step := range [][2]string{
		{"vae written", "diffusion=unloaded vae=gpu written=gpu"},
		{"+diffusion", "diffusion=gpu vae=gpu written=unloaded"},
		{"+written", "diffusion=gpu vae=gpu written=waiting"},
		{"-diffusion", "diffusion=unloaded vae=gpu written=gpu"},
	} {
		if step[0] == "vae written" {
			c.play(t, "+diffusion -diffusion")
		}
		if c.play(t, step[0]); c.locations() != step[1] {
			t.Fatalf("after %s: %s, want %s", step[0], c.locations(), step[1])
		}
	}
}

func TestRefusedGraphExcludesNoNode(t *testing.T) {
	t.Parallel()
	c, spec := newCluster(), recordedSpec(t)
	c.torchNode("a", 30e9, 24e9)
	spec.Cache = &CacheUse{}
	c.deploy(spec)
	c.play(t, "+r")
	p := c.plan("r")
	c.snapshot.Observed = []Observed{{Deployment: "r", DeploymentID: p.DeploymentID, Node: "n-a", Incarnation: "a1", Epoch: p.Epoch, Refused: true, Message: "bad merge"}}
	if effects := c.step(t); len(effects) > 0 {
		t.Errorf("a refused graph is placed again: %s", show(effects))
	}
	c.play(t, "-r")
	if p := c.plan("r"); c.locations() != "r=unloaded" || len(p.Barred) > 0 || !strings.Contains(p.Eviction.Reason, "bad merge") {
		t.Errorf("an idle refused entry is %s: %+v", c.locations(), p)
	}
}

func TestReplacedKernelsHaveTheirOwnClass(t *testing.T) {
	t.Parallel()
	c := newCluster()
	c.torchNode("a", 4e9, 9e9)
	c.torchNode("b", 4e9, 9e9).Devices[1].RecordedSuffix = "/strips"
	p := Propose(c.snapshot, recordedSpec(t))
	got := show([]Effect{{Plan: &p.Plan}}) + strings.Join(p.Plan.Notes, "\n")
	for _, want := range []string{"torch/2/x/bf16/recorded", "torch/2/x/bf16/strips/recorded", "(2 classes"} {
		if !strings.Contains(got, want) {
			t.Errorf("%v, and no %q in:\n%s", p.Err, want, got)
		}
	}
}
