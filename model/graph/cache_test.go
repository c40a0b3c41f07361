// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/tensor"
)

func causalWAN() *graph.Model {
	return wan.Model{Channels: 16, Hidden: 1536, Heads: 12, MLP: 8960, Context: 4096, Blocks: 30, Causal: true}.Build(arch.Options{})
}

func causalProgram(t *testing.T, m *graph.Model, sink, window int64) *graph.Program {
	t.Helper()
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": 512, "width": 832, "height": 480, "frames": 4, "sink": sink, "window": window})
	if err != nil {
		t.Fatal(err)
	}
	p, err := graph.Specialise(m, dims, tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestCacheBytesAfterTheWire(t *testing.T) {
	m, err := wire.FromProto(wire.ToProto(causalWAN()))
	if err != nil {
		t.Fatal(err)
	}
	const frame = 1560 * 1536 * 2
	if got, want := causalProgram(t, m, 3, 9).CacheBytes(29), tensor.Bytes((13+13+4)*frame); got != want {
		t.Errorf("a block's caches have %v, want %v", got, want)
	}
}

func TestPastChangesOnlyTheBlocks(t *testing.T) {
	for _, sink := range []int64{0, 3} {
		full := causalProgram(t, causalWAN(), sink, 9)
		want, _ := graph.BoundaryLayout(full, 1)
		for past := range sink + 9 {
			p, err := full.WithPast(past)
			if err != nil {
				t.Fatal(err)
			}
			block, fullBlock := p.Runs[0].Block, full.Runs[0].Block
			if got, _ := graph.BoundaryLayout(p, 1); got.Bytes != want.Bytes || p.CacheBytes(0) != full.CacheBytes(0) || block.Arena > fullBlock.Arena {
				t.Errorf("sink %d, past %d: the boundary, the caches or the arena changed", sink, past)
			}
			if block.Cost.AttentionFLOPs >= fullBlock.Cost.AttentionFLOPs || past >= sink && block.Cost.MovedBytes != fullBlock.Cost.MovedBytes {
				t.Errorf("sink %d, past %d: the cost is %+v, and %+v when full; only attention may grow with the window", sink, past, block.Cost, fullBlock.Cost)
			}
		}
		if _, err := full.WithPast(sink + 10); !errors.Is(err, graph.ErrTooLarge) {
			t.Errorf("more frames than the capacity: %v", err)
		}
	}
}

func TestRewritesKeepCaches(t *testing.T) {
	p := causalProgram(t, causalWAN(), 3, 9)
	launches, err := p.Stage(1, 1, false, false)
	steady, steadyErr := p.StepInvariants(false, 1)
	if err := errors.Join(err, steadyErr); err != nil {
		t.Fatal(err)
	}
	launches = graph.WithKernels(launches, "attention=int8")
	parted := steady.AnalyseLaunches(launches, false).Split(func(int) bool { return true })[0]
	if parted == nil || len(parted.Cached) != 2 || len(launches[0].Caches) != 3 {
		t.Fatal("want three caches, and a step cache with the text's keys and values")
	}
	for i, c := range launches[0].Caches {
		if parted.Each.Outputs[1+i] != c.All || !slices.Contains(parted.Each.Inputs, c.Past) || slices.Contains(parted.Once.Inputs, c.Past) {
			t.Errorf("cache %s must be read and written in every step", c.Name)
		}
	}
}

func TestParallelismRefusesCaches(t *testing.T) {
	p := causalProgram(t, causalWAN(), 3, 9)
	_, sequence := shares.New(p, 1)
	_, byHeads := shares.NewByHeads(p, 2)
	_, byColumns := columns.New(p, []float64{1, 1}, false)
	for _, err := range []error{sequence, byHeads, byColumns} {
		if !strings.Contains(fmt.Sprint(err), "does not support the caches") {
			t.Errorf("got %v, want a refusal", err)
		}
	}
}

func TestValidateRefusesBadCaches(t *testing.T) {
	producer := func(r *graph.Run, name string) *graph.Node {
		return &r.Block.Nodes[slices.IndexFunc(r.Block.Nodes, func(n graph.Node) bool { return r.Block.Values[n.Out[0]].Name == name })]
	}
	dim := func(m *graph.Model, name string) *graph.Dim {
		return &m.Dims[slices.IndexFunc(m.Dims, func(d graph.Dim) bool { return d.Name == name })]
	}
	for want, damage := range map[string]func(*graph.Model, *graph.Run){
		"features of op set 8":          func(m *graph.Model, _ *graph.Run) { m.OpSet = 7 },
		`the input "other.past"`:        func(_ *graph.Model, r *graph.Run) { r.Caches[0].Name = "other" },
		`"values.all" as output 1`:      func(_ *graph.Model, r *graph.Run) { slices.Reverse(r.Caches) },
		"is not available":              func(_ *graph.Model, r *graph.Run) { r.Caches = nil },
		"18 caches":                     func(_ *graph.Model, r *graph.Run) { r.Caches = slices.Repeat(r.Caches, 6) },
		"frames of one size":            func(_ *graph.Model, r *graph.Run) { r.Caches[1].Last = graph.Int(1) },
		"at least one frame":            func(_ *graph.Model, r *graph.Run) { r.Caches[1].Chunk = graph.Int(0) },
		"unknown form":                  func(_ *graph.Model, r *graph.Run) { r.Caches[1].First = graph.Expr{} },
		"depends on the dimension past": func(_ *graph.Model, r *graph.Run) { r.Caches[1].Last = graph.D("held") },
		"must begin with values.past":   func(_ *graph.Model, r *graph.Run) { slices.Reverse(producer(r, "values.all").In) },
		`"keys.window" must keep`:       func(_ *graph.Model, r *graph.Run) { slices.Reverse(producer(r, "keys.all").In[1:]) },
		`"keys.replaced" must keep`: func(_ *graph.Model, r *graph.Run) {
			producer(r, "attn.heads").In[1] = producer(r, "keys.replaced").Out[0]
		},
		"the per-step input":         func(m *graph.Model, _ *graph.Run) { m.Inputs[len(m.Inputs)-1].PerStep = false },
		`free dimension "caches"`:    func(m *graph.Model, _ *graph.Run) { dim(m, graph.CachesDim).Name = "other" },
		`needs the dimension "past"`: func(m *graph.Model, _ *graph.Run) { dim(m, graph.PastDim).Default = nil },
	} {
		m := causalWAN()
		damage(m, &m.Runs[0])
		if err := graph.Validate(m); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
