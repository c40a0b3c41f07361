// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// Part describes the size and cost of the head, a block or the tail, for placement.
type Part struct {
	Name   string // "head", "double_blocks.3", "tail"
	Run    string // "" for head and tail
	Index  int    // over all runs, -1 for head and tail
	InRun  int    // within its run
	Params int64
	// Tensors is the number of weights. Stored is their size in the file, and Packed their size in the
	// compute dtype.
	Tensors int
	Stored  tensor.Bytes
	Packed  tensor.Bytes
	Cost    Cost // of one forward; a run's first block includes its entry
	Arena   tensor.Bytes
	// Boundary is the data sent to the next stage if a stage ends after this part: the state and the
	// travelling values. For the tail it is the output.
	Boundary tensor.Bytes
}

// Table is the block table of a program: the size and cost of each of its parts.
type Table struct {
	Head, Tail Part
	Blocks     []Part
}

// Totals sums the parameters, tensors, stored bytes, packed bytes and FLOPs of all parts.
func (t *Table) Totals() (params int64, tensors int, stored, packed tensor.Bytes, flops int64) {
	add := func(p Part) {
		params += p.Params
		tensors += p.Tensors
		stored += p.Stored
		packed += p.Packed
		flops += p.Cost.LinearFLOPs + p.Cost.AttentionFLOPs
	}
	add(t.Head)
	for _, b := range t.Blocks {
		add(b)
	}
	add(t.Tail)
	return params, tensors, stored, packed, flops
}

// Table returns the block table. stored maps each weight's resolved name, without the checkpoint's prefix,
// to its dtype in the file. A missing weight is an error.
func (p *Program) Table(stored map[string]tensor.DType) (*Table, error) {
	t := &Table{Blocks: make([]Part, 0, p.Model.Blocks())}
	var err error
	if t.Head, err = p.describePart(p.Head, 0, stored); err != nil {
		return nil, err
	}
	t.Head.Name, t.Head.Index = "head", -1
	if t.Head.Boundary, err = p.boundaryBytes(0); err != nil {
		return nil, err
	}
	for r := range p.Runs {
		run := &p.Runs[r]
		for i := range run.Count {
			b, err := p.describePart(run.Block, i, stored)
			if err != nil {
				return nil, err
			}
			b.Run, b.InRun, b.Index = run.Name, i, len(t.Blocks)
			b.Name = fmt.Sprintf("%s.%d", run.Name, i)
			if i == 0 && run.Entry != nil {
				e, err := p.describePart(run.Entry, 0, stored)
				if err != nil {
					return nil, err
				}
				b.include(e)
			}
			if b.Boundary, err = p.boundaryBytes(b.Index + 1); err != nil {
				return nil, err
			}
			t.Blocks = append(t.Blocks, b)
		}
	}
	if t.Tail, err = p.describePart(p.Tail, 0, stored); err != nil {
		return nil, err
	}
	t.Tail.Name, t.Tail.Index, t.Tail.Boundary = "tail", -1, p.Output.Bytes
	return t, nil
}

func (p *Part) include(e Part) {
	p.Params += e.Params
	p.Tensors += e.Tensors
	p.Stored += e.Stored
	p.Packed += e.Packed
	p.Cost.LinearFLOPs += e.Cost.LinearFLOPs
	p.Cost.AttentionFLOPs += e.Cost.AttentionFLOPs
	p.Cost.MovedBytes += e.Cost.MovedBytes
	p.Cost.WeightElements += e.Cost.WeightElements
	p.Arena = max(p.Arena, e.Arena)
}

func (p *Program) describePart(s *Segment, i int, stored map[string]tensor.DType) (Part, error) {
	out := Part{Params: s.Cost.WeightElements, Tensors: len(s.Weights), Cost: s.Cost, Arena: s.Arena}
	for _, w := range s.Weights {
		name := WholeWeight(Resolve(w.Name, i))
		d, ok := stored[name]
		if !ok {
			return Part{}, fmt.Errorf("%s: no weight %q", s.Name, name)
		}
		n, err := w.Shape.Bytes(d)
		if err != nil {
			return Part{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
		}
		m, err := w.Shape.Bytes(p.Compute)
		if err != nil {
			return Part{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
		}
		out.Stored += n
		out.Packed += m
	}
	return out, nil
}

func (p *Program) boundaryBytes(cut int) (tensor.Bytes, error) {
	l, err := BoundaryLayout(p, cut)
	if err != nil {
		return 0, err
	}
	n := tensor.Bytes(0)
	for _, v := range l.Values {
		n += v.Bytes
	}
	return n, nil
}

// Layout arranges several contiguous row-major tensors in one memory region. Each Place.Offset is a
// multiple of Align.
type Layout struct {
	Values []Tensor
	Bytes  tensor.Bytes // of the whole region
}

func layout(groups ...[]Tensor) Layout {
	var l Layout
	for _, g := range groups {
		for _, v := range g {
			v.Place = Place{Offset: l.Bytes, Strides: rowMajor(v.Shape)}
			l.Values = append(l.Values, v)
			l.Bytes += Aligned(v.Bytes)
		}
	}
	return l
}

// BoundaryLayout returns the layout of the data that crosses the split point before block cut: the state
// in graph order, then the travelling values. cut counts over all runs, and equals the number of blocks
// before the tail. Between two runs the state is the earlier run's, because the stage with the next block
// executes the entry.
func BoundaryLayout(p *Program, cut int) (Layout, error) {
	if cut < 0 || cut > p.Model.Blocks() {
		return Layout{}, fmt.Errorf("cannot split before block %d: the model has %d blocks", cut, p.Model.Blocks())
	}
	run := 0
	if cut > 0 {
		run, _, _ = p.Model.BlockAt(cut - 1)
	}
	return layout(p.Runs[run].State, p.Travel), nil
}

// OutputLayout returns the layout of the tail's output.
func OutputLayout(p *Program) Layout { return layout([]Tensor{p.Output}) }

// Launch is one execution of a segment in a stage.
type Launch struct {
	Segment *Segment
	Run     int // -1 for head and tail
	Index   int // within the run, for Resolve
	Block   int // over all runs; -1 for head, tail and entries
	// State names the segment's outputs, in order. They are the next state. The head adds the travelling
	// values, and the tail has only the model's output.
	State []Tensor
	// Caches are a block's caches. Their outputs follow those that State names.
	Caches []ProgramCache
}

// Stage returns the launches of a stage with count blocks from block first, in order. head and tail add
// these parts. The stage with a run's first block also executes the run's entry.
func (p *Program) Stage(first, count int, head, tail bool) ([]Launch, error) {
	all := p.Model.Blocks()
	if first < 0 || count < 0 || first+count > all || count == 0 && !head && !tail {
		return nil, fmt.Errorf("stage of %d blocks from block %d: the model has %d", count, first, all)
	}
	if head && first != 0 || tail && first+count != all {
		return nil, fmt.Errorf("stage of %d blocks from block %d of %d cannot have the head or tail", count, first, all)
	}
	var out []Launch
	if head {
		out = append(out, Launch{Segment: p.Head, Run: -1, Block: -1, State: append(append([]Tensor{}, p.Runs[0].State...), p.Travel...)})
	}
	for b := first; b < first+count; b++ {
		run, i, _ := p.Model.BlockAt(b)
		r := &p.Runs[run]
		if i == 0 && r.Entry != nil {
			out = append(out, Launch{Segment: r.Entry, Run: run, Block: -1, State: r.State})
		}
		out = append(out, Launch{Segment: r.Block, Run: run, Index: i, Block: b, State: r.State, Caches: r.Caches})
	}
	if tail {
		out = append(out, Launch{Segment: p.Tail, Run: -1, Block: -1, State: []Tensor{p.Output}})
	}
	return out, nil
}
