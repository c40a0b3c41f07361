// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"fmt"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/ranks"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

const (
	modelPath = "../../demo/demo.safetensors"
	inFlight  = 2
	tolerance = 0.05
)

// demo is the demo model, with the dtypes of its weights, at a request.
func demo(t *testing.T) (stage.Checkpoint, map[string]tensor.DType, *graph.Model, graph.Dims) {
	file, err := safetensors.Open(modelPath)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })
	tensors := map[string]arch.Tensor{}
	for _, x := range file.Tensors() {
		tensors[x.Name] = arch.Tensor{Shape: x.Shape, DType: x.DType}
	}
	model, err := families.Recognise(tensors, file.Metadata())
	if err != nil {
		t.Fatal(err)
	}
	g := model.Params.Build(arch.Options{})
	dims, err := g.Request(map[string]int64{"width": 512, "height": 512, "text_tokens": 64, "batch": 1, "attention_mask": 1})
	if err != nil {
		t.Fatal(err)
	}
	return stage.Checkpoint{File: checkpoint.Safetensors(file), Source: model.Source}, model.Stored, g, dims
}

// TestStageFootprint loads stages of the demo modelPath, opens a run and holds
// the account against the forecast.
func TestStageFootprint(t *testing.T) {
	c, weights, g, dims := demo(t)
	all := g.Blocks()
	for _, dtype := range []tensor.DType{tensor.F32, tensor.BF16} {
		p, err := graph.Specialise(g, dims, dtype)
		if err != nil {
			t.Fatal(err)
		}
		for _, cut := range [][2]int{{0, all}, {0, 2}, {2, all - 4}, {all - 2, 2}} {
			for _, stored := range []bool{false, true} {
				s := reconcile.StageShape{
					First: cut[0], Blocks: cut[1], Head: cut[0] == 0, Tail: cut[0]+cut[1] == all, Stored: stored, Slots: 1, InFlight: inFlight,
				}
				t.Run(fmt.Sprintf("%v/%d+%d/stored=%v", dtype, cut[0], cut[1], stored), func(t *testing.T) {
					compare(t, p, c, weights, dims, s)
				})
			}
		}
	}
}

func compare(t *testing.T, p *graph.Program, c stage.Checkpoint, stored map[string]tensor.DType, dims graph.Dims, s reconcile.StageShape) {
	f, err := reconcile.StageFootprint(p, stored, s)
	if err != nil {
		t.Fatal(err)
	}
	e, err := native.New(native.Config{Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	session, err := e.Open(t.Context(), native.CPU)
	if err != nil {
		t.Fatal(err)
	}
	defer session.Close()
	scratch, expanding := kernelMemory(t, session, p, s)
	st, err := stage.Load(t.Context(), stage.Config{
		Session: session, Checkpoint: c, Program: p, FirstBlock: s.First, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail,
		Stored: s.Stored, Slots: s.Slots, InFlight: s.InFlight,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer st.Close()
	r, err := st.NewRun(t.Context(), dims)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if s.Head { // what the agent takes for each branch
		for range s.InFlight {
			b, err := session.Buffer(graph.ConditioningLayout(p).Bytes)
			if err != nil {
				t.Fatal(err)
			}
			defer b.Free()
		}
	}
	_, peak, _ := session.Account()
	forecast := f.Peak()
	f.Scratch, f.Dequantisation = f.Scratch+scratch, expanding
	got, want := f.Peak(), peak
	if off := float64(got-want) / float64(want); off < -tolerance || off > tolerance {
		t.Errorf("forecast %v, with the engine's own %v, account %v: %+.1f%% off (%+v)", forecast, got, want, 100*off, f)
	} else {
		t.Logf("forecast %v, with the engine's own %v, account %v: %+.1f%% off", forecast, got, want, 100*off)
	}
	const padding = 50 // a part of it is what an engine may add to rows and columns of weights
	if counted := st.Need().Device; padding*max(counted-got, got-counted) > counted {
		t.Errorf("the coordinator counts %v with the engine's own, the agent %v", got, counted)
	}
}

// kernelMemory is what the engine takes beside the stage, part of the node's
// overhead: its kernels' scratch and, at once, buffers to expand weights in.
func kernelMemory(t *testing.T, session engine.Session, p *graph.Program, s reconcile.StageShape) (scratch, expanding tensor.Bytes) {
	launches, err := p.Stage(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		t.Fatal(err)
	}
	var arena tensor.Bytes
	for _, l := range launches {
		c, err := session.Compile(t.Context(), l.Segment)
		if err != nil {
			t.Fatal(err)
		}
		scratch, arena = max(scratch, c.Scratch()), max(arena, l.Segment.Arena)
	}
	expanding, _, _ = session.Account()
	return scratch - arena, expanding
}

// A rank's rows of a weight are any number, and the native engine packs whole panels: the plan
// counts the weights of each rank as they are loaded.
func TestWeightsOfUnequalRanks(t *testing.T) {
	c, weights, g, dims := demo(t)
	p, err := graph.Specialise(g, dims, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	e, err := native.New(native.Config{Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	shares := []float64{0.37, 0.63}
	all := []reconcile.Rank{{Share: shares[0]}, {Share: shares[1]}}
	for _, sums := range []bool{false, true} {
		for rank := range shares {
			session, err := e.Open(t.Context(), native.CPU)
			if err != nil {
				t.Fatal(err)
			}
			defer session.Close()
			r, err := ranks.Load(t.Context(), ranks.Config{
				Stage: stage.Config{Checkpoint: c, Program: p, Blocks: g.Blocks(), Head: true, Tail: true, InFlight: inFlight},
				Ranks: []ranks.Rank{{Session: session}}, Island: &ranks.Island{Shares: shares, Rank: rank}, Sums: sums,
			})
			if err != nil {
				t.Fatal(err)
			}
			defer r.Close()
			shape := reconcile.StageShape{Blocks: g.Blocks(), Head: true, Tail: true, Slots: 1, InFlight: inFlight, Panels: true}
			f, _, err := reconcile.RankFootprint(p, weights, shape, all, sums, rank)
			if err != nil {
				t.Fatal(err)
			}
			if got := r.Stage().Resting()[footprint.Device].Bytes; got != f.Weights {
				t.Errorf("rank %d, sums %v: weights take %d bytes, the plan counts %d", rank, sums, got, f.Weights)
			}
		}
	}
}
