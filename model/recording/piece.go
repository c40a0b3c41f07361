// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"encoding/json"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// piece is the part of a graph that one block executes, as the worker reads it. Its values are
// numbered like a graph's: weights, inputs, then results.
type piece struct {
	Calls   []json.RawMessage `json:"calls"`
	Weights []int             `json:"weights"`
	Inputs  [][3]any          `json:"inputs"` // index of the segment's input, offset in bytes, layout
	Ops     [][]int           `json:"ops"`
	Outputs [][2]int64        `json:"outputs"` // value, offset in bytes
	Peak    tensor.Bytes      `json:"-"`       // of the memories that it allocates
	work    work
}

// encode returns the bytes of json.Marshal, which would scan every call again. The calls are most of
// the text, and a LoRA repeats them in the piece of each weight.
func (p *piece) encode() ([]byte, error) {
	const prefix = `{"calls":[`
	withoutCalls := *p
	withoutCalls.Calls = []json.RawMessage{}
	rest, err := json.Marshal(&withoutCalls)
	if err != nil {
		return nil, err
	}
	parts := [][]byte{rest[:len(prefix)]}
	for i, c := range p.Calls {
		if i > 0 {
			parts = append(parts, []byte(","))
		}
		parts = append(parts, c)
	}
	return slices.Concat(append(parts, rest[len(prefix):])...), nil
}

// slot is the place of a memory in a region of bytes.
type slot struct {
	memory int
	offset tensor.Bytes
}

// arrange places memories one after another, and returns the size of the region.
func (g *Graph) arrange(memories []int) (slots []slot, size tensor.Bytes) {
	for _, m := range memories {
		slots = append(slots, slot{m, size})
		size += graph.Aligned(g.memory(m))
	}
	return slots, size
}

// pieceBuilder collects operations, together with the views and steady values that they read.
type pieceBuilder struct {
	g        *Graph
	steps    *budget
	replaced func(memory int) (weight int, ok bool) // may be nil
	ops      map[int]bool
	seen     map[int]bool // values
	weights  []int        // memories that are weights or have replaced one
}

func newPieceBuilder(g *Graph, steps *budget, replaced func(int) (int, bool)) *pieceBuilder {
	return &pieceBuilder{g: g, steps: steps, replaced: replaced, ops: map[int]bool{}, seen: map[int]bool{}}
}

// weightOf returns the weight whose packed bytes hold a memory.
func (b *pieceBuilder) weightOf(m int) (int, bool) {
	if b.g.isWeight(m) || b.replaced == nil {
		return m, b.g.isWeight(m)
	}
	return b.replaced(m)
}

func (b *pieceBuilder) add(n int) error {
	b.ops[n] = true
	return b.require(b.g.ops[n].in)
}

// require adds the operations that make the given values, as far as these are views or steady.
func (b *pieceBuilder) require(values []int) error {
	g, todo := b.g, slices.Clone(values)
	for len(todo) > 0 {
		v := todo[len(todo)-1]
		todo = todo[:len(todo)-1]
		if err := b.steps.spend(1); err != nil {
			return err
		}
		if b.seen[v] {
			continue
		}
		b.seen[v] = true
		var makers []int
		if _, isWeight := b.weightOf(v); isWeight {
			b.weights = append(b.weights, v)
		} else if g.values[v].root != v {
			makers = []int{g.values[v].maker}
		} else if !g.moving[v] {
			makers = slices.Concat([]int{g.values[v].maker}, g.writers[v])
		}
		for _, n := range makers {
			if !b.ops[n] {
				b.ops[n] = true
				todo = append(todo, g.ops[n].in...)
			}
		}
	}
	return nil
}

// build returns the piece, whose Weights are indices in the graph. inputs has the slots of each of the
// segment's inputs.
func (b *pieceBuilder) build(inputs [][]slot, outputs []slot) (*piece, error) {
	g := b.g
	p := &piece{Calls: []json.RawMessage{}, Weights: []int{}, Inputs: [][3]any{}, Ops: [][]int{}, Outputs: [][2]int64{}}
	number, calls := map[int]int{}, map[int]int{}
	for _, m := range b.weights {
		w, _ := b.weightOf(m)
		number[m], p.Weights = len(number), append(p.Weights, w)
	}
	for binding, slots := range inputs {
		for _, s := range slots {
			number[s.memory], p.Inputs = len(number), append(p.Inputs, [3]any{binding, int64(s.offset), g.values[s.memory].layout})
		}
	}
	ops, count, size := sortedKeys(b.ops), len(number), 0
	for _, n := range ops {
		o := &g.ops[n]
		if _, ok := calls[o.call]; !ok {
			calls[o.call], p.Calls = len(p.Calls), append(p.Calls, g.calls[o.call].raw)
			size += len(g.calls[o.call].raw)
		}
		fields := []int{calls[o.call]}
		for _, v := range o.in {
			fields = append(fields, number[v])
		}
		for _, v := range o.out {
			if _, isWeight := b.weightOf(v); !isWeight {
				number[v] = count
			}
			count++
		}
		p.Ops = append(p.Ops, fields)
		p.work.add(g.work(n))
	}
	for _, s := range outputs {
		p.Outputs = append(p.Outputs, [2]int64{int64(number[s.memory]), int64(s.offset)})
		p.work.moved += 2 * float64(g.memory(s.memory))
	}
	p.Peak = b.peak(ops, outputs)
	return p, b.steps.spend(count + len(outputs) + size/128)
}

// allocationAlign is the granularity of PyTorch's GPU allocator.
const allocationAlign = 512

// peak returns the most bytes that the operations hold at one time. An input counts from the start
// if it is written into, because the worker copies it. Each operation gets an allowance for the
// temporaries of its kernel.
func (b *pieceBuilder) peak(ops []int, outputs []slot) (peak tensor.Bytes) {
	g := b.g
	first, last := map[int]int{}, map[int]int{}
	for i, n := range ops {
		for _, m := range g.targets(n) {
			if _, ok := first[m]; !ok {
				first[m] = 0
				if g.values[m].maker == n {
					first[m] = i
				}
			}
			last[m] = i
		}
		for _, m := range g.reads(n) {
			last[m] = i
		}
	}
	for _, s := range outputs {
		last[s.memory] = len(ops)
	}
	change := make([]tensor.Bytes, len(ops)+2)
	for m, i := range first {
		size := (g.memory(m) + allocationAlign - 1) / allocationAlign * allocationAlign
		change[i] += size
		change[last[m]+1] -= size
	}
	held := tensor.Bytes(0)
	for i, n := range ops {
		held += change[i]
		peak = max(peak, held+b.allowance(n))
	}
	return peak
}

// allowance returns the size of an operation's largest tensor. A convolution gets the sum of all its
// tensors, because cuDNN and oneDNN copy each to another layout. Where a GPU would unfold the input
// instead, the worker computes strips that fit this sum (convolution.py).
func (b *pieceBuilder) allowance(n int) (size tensor.Bytes) {
	o := &b.g.ops[n]
	if b.g.calls[o.call].isView() {
		return 0
	}
	for _, v := range slices.Concat(o.in, o.out) {
		root := b.g.values[v].root
		bytes := min(b.g.values[v].layout.bytes(), b.g.memory(root))
		if b.g.calls[o.call].isConvolution() {
			size = min(size+bytes, maxMemory)
		} else if _, isWeight := b.weightOf(root); !isWeight {
			size = max(size, bytes)
		}
	}
	return size
}
