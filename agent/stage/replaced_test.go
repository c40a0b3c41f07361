// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// layout is one stage of a plan on a node with two GPUs.
type layout struct {
	GPU           int // 0 or 1; the other one is its donor
	First         int
	Tiers         []offload.Kind // one per block
	Stored, FP8   bool
	Slots, Ring   int
	LoRA          int  // index into node.variants
	Lent, Yielded bool // its state when the plan is replaced
}

// variant is the golden model with or without a LoRA.
type variant struct {
	model *graph.Model
	file  stage.Checkpoint
}

// node loads plans as an agent does.
type node struct {
	*box
	variants []variant
	dims     graph.Dims
}

// randomPlan returns one or two stages. Only the first may use another node's RAM, in one
// block, because the fake neighbour has room for one claim.
func randomPlan(r *rand.Rand, variants int) []layout {
	plan := make([]layout, 1+r.IntN(2))
	kinds := []offload.Kind{offload.Device, offload.Device, offload.Device, offload.RAM, offload.RAM, offload.Donor, offload.Disk}
	for i := range plan {
		l := layout{
			GPU: r.IntN(4) / 3, First: r.IntN(3), Stored: r.IntN(4) == 0, Slots: 1 + r.IntN(2), Ring: 1 + r.IntN(3),
			LoRA: r.IntN(2) * r.IntN(variants), Lent: r.IntN(8) == 0, Yielded: r.IntN(6) == 0,
		}
		l.FP8 = l.Stored && r.IntN(3) == 0
		choice := kinds[:[]int{1, 5, 5, len(kinds)}[r.IntN(4)]]
		for range 1 + r.IntN(5-l.First) {
			l.Tiers = append(l.Tiers, choice[r.IntN(len(choice))])
		}
		if i == 0 && r.IntN(6) == 0 {
			l.Tiers[r.IntN(len(l.Tiers))] = offload.Remote
		}
		plan[i] = l
	}
	return plan
}

func (n *node) gpu(i int) engine.Session { return []engine.Session{n.device, n.peer}[i] }

func (n *node) stageConfig(t *testing.T, l layout) stage.Config {
	t.Helper()
	v := n.variants[l.LoRA]
	p, err := graph.Specialise(v.model, n.dims, tensor.F32)
	if err != nil {
		t.Fatal(err)
	}
	cfg := stage.Config{
		Session: n.gpu(l.GPU), Checkpoint: v.file, Program: p, FirstBlock: l.First, Blocks: len(l.Tiers), Head: l.First == 0, Tail: l.First+len(l.Tiers) == 5,
		Stored: l.Stored, Slots: l.Slots, Ring: l.Ring, Fit: offload.Strict, Turns: l.Yielded, Aside: l.Yielded,
	}
	if l.FP8 {
		cfg.Storage = "fp8"
	}
	for i, k := range l.Tiers {
		tier := n.tier(k, l.First+i, 1)
		if k == offload.Donor {
			tier.Donor = n.gpu(1 - l.GPU)
		}
		cfg.Tiers = append(cfg.Tiers, tier)
	}
	return cfg
}

// change replaces the loaded stages by those of plan. Stage i takes over from stage i.
func (n *node) change(t *testing.T, loaded []*stage.Stage, plan []layout) (next []*stage.Stage) {
	t.Helper()
	for _, st := range loaded[min(len(plan), len(loaded)):] {
		st.Close()
	}
	for i, l := range plan {
		cfg := n.stageConfig(t, l)
		if i < len(loaded) {
			cfg.Previous = loaded[i]
			cfg.Outgoing = loaded[i+1:]
		}
		st, err := stage.Load(t.Context(), cfg)
		if err != nil {
			t.Fatalf("stage %d: %v", i, err)
		}
		t.Cleanup(st.Close)
		next = append(next, st)
	}
	return next
}

// outputs runs one forward through each stage.
func (n *node) outputs(t *testing.T, stages []*stage.Stage, plan []layout) (all [][]byte) {
	t.Helper()
	for i, st := range stages {
		r, f := begin(t, n.gpu(plan[i].GPU), st, n.dims)
		_, err := r.Do(t.Context(), f)
		r.Close()
		f.Conditioning.Free()
		if err != nil {
			t.Fatalf("forward of stage %d: %v", i, err)
		}
		all = append(all, bytes.Clone(st.Outputs[0].Host()))
	}
	return all
}

// measure loads plan on an empty node. It returns the outputs and the plan's need of the two
// GPUs and of the RAM.
func (n *node) measure(t *testing.T, plan []layout) (outputs [][]byte, need [3]tensor.Bytes) {
	t.Helper()
	stages := n.change(t, nil, plan)
	outputs = n.outputs(t, stages, plan)
	for i, st := range stages {
		gpu, s := plan[i].GPU, st.Need()
		need[gpu] += s.Device
		need[1-gpu] += s.Donors[n.gpu(1-gpu).Device().ID]
		need[2] += s.Host
		if plan[i].First > 0 { // begin allocates a conditioning that only a head needs
			need[2] += graph.ConditioningLayout(st.Program()).Bytes
		}
		st.Close()
	}
	return outputs, need
}

// Each GPU and the RAM have exactly the size that the larger of two random plans needs. The
// node changes to the second plan and back. Every load must succeed with the planned tiers,
// and give the output of a load on an empty node.
func TestPlanChangeNeedsNoMoreThanTheLargerPlan(t *testing.T) {
	var models [][]variant
	for _, name := range []string{"dev", "dev-bf16"} { // the second one needs expansion memory
		base := goldenFile(t, name, "model.safetensors")
		variants := []variant{{graphOf(t, base), stage.Checkpoint{File: base}}}
		for _, mode := range []lora.Mode{lora.Add, lora.Merge} {
			m, file := applied(t, base, goldenFile(t, "lora-kohya", "lora.safetensors"), mode)
			variants = append(variants, variant{m, file})
		}
		models = append(models, variants)
	}
	for seed := range uint64(100) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			n := &node{box: newBox(t, 0, 0, 0), variants: models[r.IntN(len(models))]}
			n.dims = graph.Dims{"B": 1, "h": 2 + 2*r.Int64N(6), "w": 2 + 2*r.Int64N(6), "S_txt": 1 + r.Int64N(10)}
			plans := [2][]layout{randomPlan(r, len(n.variants)), randomPlan(r, len(n.variants))}
			t.Logf("dimensions %v, plans %+v", n.dims, plans)
			var want [2][][]byte
			var need [2][3]tensor.Bytes
			for i, plan := range plans {
				want[i], need[i] = n.measure(t, plan)
			}
			n.box = newBox(t, max(need[0][0], need[1][0], 1), max(need[0][1], need[1][1], 1), max(need[0][2], need[1][2]))
			var stages []*stage.Stage
			for step, i := range []int{0, 1, 0} {
				stages = n.change(t, stages, plans[i])
				if !slices.EqualFunc(n.outputs(t, stages, plans[i]), want[i], bytes.Equal) {
					t.Fatalf("load %d: the output differs from that of a load on an empty node", step)
				}
				for k, l := range plans[i] {
					if l.Lent {
						_, _ = stages[k].Lend(t.Context(), 1) // it changes nothing where the RAM is full
					}
					if !l.Yielded {
						continue
					}
					if err := stages[k].Yield(t.Context()); err != nil {
						t.Fatal(err)
					}
				}
			}
		})
	}
}

// A full GPU that must make room for staging buffers copies its blocks to RAM and back. It
// reads only the blocks that it did not have.
func TestFullGPUMovesBlocksWithoutReading(t *testing.T) {
	read := &atomic.Int64{}
	base := counted{goldenFile(t, "dev", "model.safetensors"), read}
	n := &node{box: newBox(t, 0, 0, 0), variants: []variant{{graphOf(t, base), stage.Checkpoint{File: base}}}, dims: graph.Dims{"B": 1, "h": 2, "w": 2, "S_txt": 1}}
	const gpu, ram = offload.Device, offload.RAM
	half := []layout{{Tiers: []offload.Kind{gpu, gpu, gpu, gpu}}}
	whole := []layout{{Tiers: []offload.Kind{ram, ram, gpu, gpu, ram}}}
	_, small := n.measure(t, half)
	halfBytes := read.Swap(0)
	_, large := n.measure(t, whole)
	missing := read.Swap(0) - halfBytes

	n.box = newBox(t, max(small[0], large[0]), 0, 0)
	stages := n.change(t, nil, half)
	read.Store(0)
	stages = n.change(t, stages, whole)
	if got := read.Swap(0); got != missing {
		t.Errorf("the failover read %d bytes, want the %d bytes of the lost blocks", got, missing)
	}
	n.change(t, stages, half)
	if got := read.Load(); got != 0 {
		t.Errorf("the way back read %d bytes, want none", got)
	}
}

// A stage that has yielded the GPU hands over its copies in RAM.
func TestTakeOverFromYieldedStage(t *testing.T) {
	read := &atomic.Int64{}
	b := newBox(t, 0, 0, 0)
	cfg := b.config()
	cfg.Checkpoint.File, cfg.Turns, cfg.Aside = counted{goldenFile(t, "dev", "model.safetensors"), read}, true, true
	st := load(t, cfg, nil)
	want := output(t, b.device, st, 0)
	if err := st.Yield(t.Context()); err != nil {
		t.Fatal(err)
	}
	read.Store(0)
	st = load(t, cfg, st)
	defer st.Close()
	if same := bytes.Equal(output(t, b.device, st, 0), want); !same || read.Load() != 0 {
		t.Errorf("same output: %v, read %d bytes; want the same output without reading", same, read.Load())
	}
}

// graphOf returns the graph of a checkpoint.
func graphOf(t *testing.T, f checkpoint.File) *graph.Model {
	t.Helper()
	tensors := map[string]arch.Tensor{}
	for _, x := range f.Tensors() {
		tensors[x.Name] = arch.Tensor{Shape: x.Shape, DType: x.DType}
	}
	r, err := families.Recognise(tensors, f.Metadata())
	if err != nil {
		t.Fatal(err)
	}
	return r.Params.Build(arch.Options{})
}
