// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

const activationBytes = 32 * width * 4

func blockNames(t *Table) (names []string) {
	for _, r := range t.Model().Runs {
		names = append(names, r.Name)
	}
	return names
}

func TestBlocksFollowWeightNames(t *testing.T) {
	m := transformer{tokens: 32}
	table := tableOf(t, m.graph(t))
	if got := strings.Join(blockNames(table), " "); got != "blocks.0 blocks.1 blocks.2 blocks.3 blocks.4 blocks.5" {
		t.Fatalf("blocks are %s", got)
	}
	p := must(graph.Specialise(table.Model(), nil, tensor.F32))(t)
	if p.Model.OpSet != 6 {
		t.Errorf("op set %d, want 6, which released agents have", p.Model.OpSet)
	}
	if file, name := table.Source(p.Head.Weights[0].Name); file != modelFile || name != "embed.weight" || len(p.Tail.Weights) != 1 {
		t.Errorf("the head has %s of %s, and the tail %v", name, file, p.Tail.Weights)
	}
	for _, r := range p.Runs {
		if got := r.Block.Recorded().Boundary; got != activationBytes {
			t.Errorf("%d bytes leave %s; want only the residual stream's %d", got, r.Name, activationBytes)
		}
		if got := r.Block.Cost.LinearFLOPs; got != 2*32*width*width {
			t.Errorf("%s has %d FLOPs", r.Name, got)
		}
	}
	if table.Activation != 32*width {
		t.Errorf("activation has %d elements", table.Activation)
	}
	requireSameResult(t, table, m.json(t))
	requireSameResult(t, table, m.json(t), 0)
	if again := must(DecodeTable(table.Encode()))(t); again.Digest() != tableOf(t, m.graph(t)).Digest() {
		t.Error("equal graphs give different tables")
	}
}

func TestControlNetIsInterleaved(t *testing.T) {
	with, without := transformer{tokens: 32, control: true}, transformer{tokens: 32}
	table := tableOf(t, without.graph(t), with.graph(t))
	if got := len(blockNames(table)); got != 12 || table.Limits.State > 3*activationBytes {
		t.Errorf("%d blocks with up to %d bytes between them; the six residuals should not cross together", got, table.Limits.State)
	}
	requireSameResult(t, table, with.json(t))
	requireSameResult(t, table, without.json(t))
}

func TestConditionsShareOnePass(t *testing.T) {
	m := transformer{tokens: 32, conditions: 2}
	table := tableOf(t, m.graph(t))
	if got := len(blockNames(table)); got != 6 || table.Limits.State != 2*activationBytes {
		t.Errorf("%d blocks with %d bytes between them", got, table.Limits.State)
	}
	requireSameResult(t, table, m.json(t), 1)
}

func TestSkippedBlockNeedsNoNewTable(t *testing.T) {
	skipping := transformer{tokens: 32, skipped: 3}
	requireSameResult(t, tableOf(t, transformer{tokens: 32}.graph(t)), skipping.json(t))
	if got := blockNames(tableOf(t, skipping.graph(t), transformer{tokens: 32, skipped: 5}.graph(t))); !slices.IsSorted(got) || len(got) != 6 {
		t.Errorf("two graphs that skip different blocks give %v", got)
	}
}

func TestLoopingModelIsOneBlock(t *testing.T) {
	m := transformer{tokens: 32, twice: true}
	table := tableOf(t, m.graph(t))
	plain := transformer{tokens: 32}.graph(t)
	whole := must(NewTable([]*Graph{plain}, lookupIn(tensor.F32, plain), Options{Whole: true}))(t)
	if len(blockNames(table)) != 1 || len(blockNames(whole)) != 1 {
		t.Errorf("blocks are %v, and with Whole %v", blockNames(table), blockNames(whole))
	}
	requireSameResult(t, table, m.json(t))
}

func TestLoRAIsMergedAtLoad(t *testing.T) {
	m := transformer{tokens: 32, lora: "mul.Scalar"}
	table := tableOf(t, m.graph(t))
	if table.Preparation(WeightName(modelFile, "blocks.2.mlp.weight")) == "" || table.Preparation(WeightName(modelFile, "final.weight")) != "" {
		t.Error("exactly the patched weights should be prepared")
	}
	for _, s := range must(table.Bind(m.graph(t), nil, tensor.F32))(t).Program.Segments() {
		if strings.Contains(string(s.Recorded().Piece), `"mm.default"`) {
			t.Errorf("%s merges the LoRA in every forward", s.Name)
		}
	}
	requireSameResult(t, table, m.json(t))

	other := transformer{tokens: 32, lora: "div.Scalar"}
	both := tableOf(t, m.graph(t), other.graph(t))
	requireSameResult(t, both, m.json(t))
	requireSameResult(t, both, other.json(t))
}

func TestUnplacedGraphs(t *testing.T) {
	plain, lora := transformer{tokens: 32}, transformer{tokens: 32, lora: "mul.Scalar"}
	for _, c := range []struct {
		placed, sent transformer
		want         string
	}{
		{plain, transformer{tokens: 64}, "for inputs"},
		{plain, transformer{tokens: 32, control: true}, "which the deployment does not have"},
		{plain, transformer{tokens: 32, twice: true}, "after its block has been passed"},
		{lora, plain, "with other patches"},
		{lora, transformer{tokens: 32, lora: "div.Scalar"}, "with other patches"},
	} {
		_, err := tableOf(t, c.placed.graph(t)).Bind(c.sent.graph(t), nil, tensor.F32)
		if !errors.Is(err, ErrUnplaced) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v on %+v: got %v, want %q", c.sent, c.placed, err, c.want)
		}
	}
}

func TestHeadroomAndCover(t *testing.T) {
	small, large := transformer{tokens: 32}, transformer{tokens: 128}
	g := small.graph(t)
	requireSameResult(t, must(NewTable([]*Graph{g}, lookupIn(tensor.F32, g), Options{Headroom: 4}))(t), large.json(t))
	requireSameResult(t, tableOf(t, g).Cover(tableOf(t, large.graph(t))), large.json(t))
	if table := tableOf(t, g); table.Cover(tableOf(t, transformer{tokens: 128, control: true}.graph(t))) != table {
		t.Error("a table took the sizes of one with other blocks")
	}
}

func TestOnlyLinearLayersStayQuantised(t *testing.T) {
	record := func(transposed bool) *Graph {
		b := &builder{}
		w := b.weight(modelFile, "blocks.0.weight", width, width)
		if transposed {
			w = b.view(w)
		}
		return must(Parse(b.json(b.linear(b.input(32, width), w))))(t)
	}
	g := record(false)
	table := must(NewTable([]*Graph{g}, lookupIn(tensor.F8E4M3, g), Options{}))(t)
	if w := table.loadedPart(1).Weights[0]; !w.Linear || w.Rows != 32 {
		t.Errorf("a quantised matrix is %+v", w)
	}
	if tableOf(t, g).loadedPart(1).Weights[0].Linear {
		t.Error("a plain matrix is marked as quantised")
	}
	if _, err := table.Bind(record(true), nil, tensor.F32); !errors.Is(err, ErrUnplaced) {
		t.Errorf("a view of codes: %v", err)
	}
}

func TestWeightsMustMatchTheirFile(t *testing.T) {
	g := transformer{tokens: 32}.graph(t)
	for want, lookup := range map[string]Lookup{
		"has no tensor":       func(string, string) (Stored, bool) { return Stored{}, false },
		"but the graph reads": func(string, string) (Stored, bool) { return Stored{DType: tensor.F32, Shape: tensor.Shape{3}}, true },
	} {
		if _, err := NewTable([]*Graph{g}, lookup, Options{}); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestInputsAreChecked(t *testing.T) {
	g := transformer{tokens: 32}.graph(t)
	table := tableOf(t, g)
	if _, err := table.Bind(g, []int{1}, tensor.F32); !errors.Is(err, ErrInvalid) {
		t.Errorf("a kept input that does not exist: %v", err)
	}
	if _, err := must(table.Bind(g, nil, tensor.F32))(t).PackStep([][]byte{make([]byte, 8)}); !errors.Is(err, ErrInvalid) {
		t.Errorf("a short input: %v", err)
	}
}

// drawGraph draws operations on few weights, with views, writes in place and values made of weights.
func drawGraph(t *rapid.T) []byte {
	b, shape := &builder{}, []int64{4, 4}
	values, roots := []*handle{b.input(shape...), b.input(shape...)}, map[*handle]*handle{}
	isWeight := map[*handle]bool{}
	for i := range 8 {
		w := b.weight(modelFile, fmt.Sprintf("blocks.%d.w", i), shape...)
		values, isWeight[w] = append(values, w), true
	}
	root := func(h *handle) *handle {
		if r := roots[h]; r != nil {
			return r
		}
		return h
	}
	pick := func() *handle { return values[len(values)-1-rapid.IntRange(0, len(values)-1).Draw(t, "value")] }
	for range rapid.IntRange(1, 60).Draw(t, "operations") {
		switch x, y := pick(), pick(); rapid.IntRange(0, 5).Draw(t, "kind") {
		case 0:
			v := b.view(x)
			values, roots[v] = append(values, v), root(x)
		case 1:
			if !isWeight[root(x)] {
				b.addInto(x, y)
			}
		case 2:
			values = append(values, b.op("zeros.default", shape))
		default:
			values = append(values, b.op("add.Tensor", shape, x, y))
		}
	}
	last := b.op("add.Tensor", shape, b.linear(values[0], values[2]), pick())
	return b.json(last, root(pick()), root(pick()))
}

func TestPiecesComputeTheGraph(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		first, second := drawGraph(t), drawGraph(t)
		a, b := must(Parse(first))(t), must(Parse(second))(t)
		requireSameResult(t, tableOf(t, a), first, 1)
		both := tableOf(t, a, b)
		requireSameResult(t, both, first)
		requireSameResult(t, both, second, 0, 1)
	})
}
