// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// Specialise computes a model's concrete shapes, memory locations, FLOPs and scratch sizes for the given
// free dimensions and compute dtype (F32, BF16 or F16). The model must be valid. Its allocations are
// proportional to the size of the graph, never to the dimensions.
//
// It returns a *DimError for a dimension that is missing or out of the model's bounds.
func Specialise(m *Model, free Dims, compute tensor.DType) (*Program, error) {
	return specialise(m, free, compute, nil, false)
}

// SpecialiseRetained is like Specialise, but gives every value except views its own memory. No value is
// overwritten, so all taps can be read after a segment has run. The output is bit-identical, and the arena
// is larger.
func SpecialiseRetained(m *Model, free Dims, compute tensor.DType) (*Program, error) {
	return specialise(m, free, compute, nil, true)
}

// Within specialises the same model for a request that must fit p's workload. No arena, input or output of
// the result is larger than in p. The limit is memory, so a portrait fits a landscape workload of the same
// area. A larger request returns a *DimError that matches ErrTooLarge.
func (p *Program) Within(request Dims) (*Program, error) {
	if err := p.Model.Within(request, p.Dims); err != nil {
		if q := p.withinByCost(request); q != nil {
			return q, nil
		}
		return nil, err
	}
	return specialise(p.Model, request, p.Compute, p, p.kept)
}

func specialise(m *Model, free Dims, compute tensor.DType, bound *Program, keep bool) (*Program, error) {
	if compute != tensor.F32 && compute != tensor.BF16 && compute != tensor.F16 {
		return nil, fmt.Errorf("compute dtype %v: must be F32, BF16 or F16", compute)
	}
	if m.IsRecorded() {
		return specialiseRecorded(m, compute)
	}
	whole := m
	m, free, err := m.applyOmissions(free)
	if err != nil {
		return nil, err
	}
	dims, err := m.Resolve(free)
	if err != nil {
		return nil, err
	}
	p := &Program{Model: m, Dims: dims, Compute: compute, kept: keep}
	if err := p.bindInterface(); err != nil {
		return nil, err
	}
	p.Runs = make([]ProgramRun, len(m.Runs))
	for i := range m.Runs {
		r := &m.Runs[i]
		state, err := tensorsOf(r.State, dims, compute)
		if err != nil {
			return nil, fmt.Errorf("state of %s: %w", r.Name, err)
		}
		p.Runs[i] = ProgramRun{Name: r.Name, Count: int(r.Count), State: state}
		if p.Runs[i].Caches, err = r.cachesAt(dims, compute); err != nil {
			return nil, err
		}
	}
	steady := m.invariantInputs() // before the current part; in a run, before every block
	err = m.eachGraph(func(g modelPart) error {
		if g.blocks > 0 {
			steady = steady.invariantInAllBlocks(g.graph, g.outputs)
		}
		separated, invariant := steady.separateInvariantRows(g.graph)
		for k, id := range g.graph.Outputs {
			steady[g.outputs[k].Name] = invariant[id]
		}
		s, err := newSegment(g.name, separated, dims, compute)
		if err != nil {
			return fmt.Errorf("specialise %s: %w", g.name, err)
		}
		s.caches = g.caches
		if !keep {
			s.markDeadSteps(false)
		}
		if m != whole && g.name == "head" { // an omitted input changes the lifetimes
			err = s.planMemoryWithin(bound.segment(g.name), keep)
		} else {
			err = s.planMemory(bound.segment(g.name), keep)
		}
		if err != nil {
			return fmt.Errorf("specialise %s: %w", g.name, err)
		}
		p.setSegment(s)
		return nil
	})
	if err != nil {
		return nil, err
	}
	return p, nil
}

func (p *Program) bindInterface() error {
	var err error
	if p.Inputs, err = tensorsOf(p.Model.Inputs, p.Dims, p.Compute); err != nil {
		return err
	}
	out, err := tensorsOf([]Value{p.Model.Output}, p.Dims, p.Compute)
	if err != nil {
		return err
	}
	p.Output = out[0]
	if p.Travel, err = tensorsOf(p.Model.Travel, p.Dims, p.Compute); err != nil {
		return err
	}
	constants := make([]Value, len(p.Model.Constants))
	for i, c := range p.Model.Constants {
		if err := c.validateAt(p.Dims); err != nil {
			return fmt.Errorf("constant %q: %w", c.Name, err)
		}
		constants[i] = Value{Name: c.Name, Shape: c.Shape, Kind: F32}
	}
	p.Constants, err = tensorsOf(constants, p.Dims, p.Compute)
	return err
}

// Segments returns all segments in order: the head, each run's entry and block, and the tail.
func (p *Program) Segments() []*Segment {
	all := []*Segment{p.Head}
	for _, r := range p.Runs {
		if r.Entry != nil {
			all = append(all, r.Entry)
		}
		all = append(all, r.Block)
	}
	return append(all, p.Tail)
}

// segment returns the named segment, or nil if there is none or p is nil.
func (p *Program) segment(name string) *Segment {
	if p == nil {
		return nil
	}
	all := p.Segments()
	if i := slices.IndexFunc(all, func(s *Segment) bool { return s.Name == name }); i >= 0 {
		return all[i]
	}
	return nil
}

func (p *Program) setSegment(s *Segment) {
	switch s.Name {
	case "head":
		p.Head = s
		return
	case "tail":
		p.Tail = s
		return
	}
	for i := range p.Runs {
		switch s.Name {
		case p.Runs[i].Name:
			p.Runs[i].Block = s
			return
		case p.Runs[i].Name + ".entry":
			p.Runs[i].Entry = s
			return
		}
	}
}

// tensorsOf evaluates the shapes of values. Each tensor is contiguous, at offset 0.
func tensorsOf(vs []Value, dims Dims, compute tensor.DType) ([]Tensor, error) {
	out := make([]Tensor, len(vs))
	for i, v := range vs {
		s, err := v.shapeAt(dims)
		if err != nil {
			return nil, err
		}
		d := v.Kind.DType(compute)
		n, err := s.Bytes(d)
		if err != nil {
			return nil, fmt.Errorf("value %q: %w", v.Name, err)
		}
		out[i] = Tensor{Name: v.Name, Shape: s, DType: d, Bytes: n, Place: Place{Strides: rowMajor(s)}}
	}
	return out, nil
}

func rowMajor(s tensor.Shape) []int64 {
	strides := make([]int64, len(s))
	n := int64(1)
	for i := len(s) - 1; i >= 0; i-- {
		strides[i] = n
		n *= s[i]
	}
	return strides
}

// newSegment evaluates and checks a graph's shapes. planMemory then assigns locations and counts the cost.
func newSegment(name string, g *Graph, dims Dims, compute tensor.DType) (*Segment, error) {
	values, err := tensorsOf(g.Values, dims, compute)
	if err != nil {
		return nil, err
	}
	shapes := make([]tensor.Shape, len(values))
	for i := range values {
		shapes[i] = values[i].Shape
	}
	if err := g.checkShapes(shapes); err != nil {
		return nil, err
	}
	s := &Segment{
		Name: name, Compute: compute, Values: values,
		Inputs: g.Inputs, Constants: g.Constants, Outputs: g.Outputs,
		Weights: g.Weights, Taps: g.Taps, Steps: make([]Step, len(g.Nodes)), graph: g,
	}
	for i := range g.Nodes {
		s.Steps[i].Node = g.Nodes[i]
	}
	return s, nil
}

// markDeadSteps skips the steps on which no output depends (dead code elimination). Only taps could show
// their results. With skipEmpty, it also skips the steps whose only used results are empty.
func (s *Segment) markDeadSteps(skipEmpty bool) {
	read := make([]bool, len(s.Values))
	for _, id := range s.Outputs {
		read[id] = true
	}
	for i := range slices.Backward(s.Steps) {
		st := &s.Steps[i]
		st.Skipped = !slices.ContainsFunc(st.Out, func(id ValueID) bool { return read[id] && (!skipEmpty || s.Values[id].Bytes > 0) })
		for _, id := range st.In {
			read[id] = read[id] || !st.Skipped
		}
	}
}

// countCost sets s.Cost. Memory must be planned first, because views cost nothing.
func (s *Segment) countCost() error {
	var c Cost
	for _, w := range s.Weights {
		n, err := w.Shape.Elements()
		if err != nil {
			return fmt.Errorf("weight %q: %w", w.Name, err)
		}
		c.WeightElements += n
	}
	for i := range s.Steps {
		st := &s.Steps[i]
		if st.Skipped {
			continue
		}
		if err := s.countStep(st, &c); err != nil {
			return fmt.Errorf("node %d (%s): %w", i, st.Op, err)
		}
	}
	s.Cost = c
	return nil
}

func (s *Segment) countStep(st *Step, c *Cost) error {
	if r := st.Recorded; r != nil {
		return errors.Join(addTo(&c.LinearFLOPs, r.Cost.LinearFLOPs), addTo(&c.AttentionFLOPs, r.Cost.AttentionFLOPs), addTo(&c.MovedBytes, r.Cost.MovedBytes))
	}
	if count := operations[st.Op].cost; count != nil {
		return count(s, st, c)
	}
	if st.View {
		return nil
	}
	for _, id := range slices.Concat(st.In, st.Out) {
		if err := addTo(&c.MovedBytes, int64(s.Values[id].Bytes)); err != nil {
			return err
		}
	}
	return nil
}

func (s *Segment) countLinear(st *Step, c *Cost) error {
	x, w := s.Values[st.In[0]], s.Weights[st.Weights[0]]
	n, err := product(2, x.Shape, w.Shape[:1])
	if err != nil {
		return err
	}
	if err := addTo(&c.LinearFLOPs, n); err != nil {
		return err
	}
	return s.countFewRows(x, w, c)
}

func (s *Segment) countAttention(st *Step, c *Cost) error {
	q, k := s.Values[st.In[0]], s.Values[st.In[1]]
	n, err := product(4, q.Shape, k.Shape[1:2])
	if err != nil {
		return err
	}
	if len(st.In) > 3 { // every head reads the mask
		m, err := product(q.Shape[2], tensor.Shape{int64(s.Values[st.In[3]].Bytes)})
		if err != nil {
			return err
		}
		if err := addTo(&c.MovedBytes, m); err != nil {
			return err
		}
	}
	return addTo(&c.AttentionFLOPs, n)
}

// countTake counts only the copied rows, regardless of the size of the source.
func (s *Segment) countTake(st *Step, c *Cost) error {
	return addTo(&c.MovedBytes, 2*int64(s.Values[st.Out[0]].Bytes))
}

// countConcat counts one read and one write of each input that is not already in place.
func (s *Segment) countConcat(st *Step, c *Cost) error {
	for i, id := range st.In {
		if st.View || i < len(st.InPlace) && st.InPlace[i] || s.isRetained(st, id) {
			continue
		}
		if err := addTo(&c.MovedBytes, 2*int64(s.Values[id].Bytes)); err != nil {
			return err
		}
	}
	return nil
}

// FewRows is the number of rows below which a matrix product is limited by memory bandwidth instead of
// arithmetic.
const FewRows = 16

// countFewRows adds the weight to the memory traffic if a product has few rows, as a modulation does.
// Reading the weight is then the main cost.
func (s *Segment) countFewRows(x Tensor, w Weight, c *Cost) error {
	rows, err := product(1, x.Shape[:len(x.Shape)-1])
	if err != nil || rows >= FewRows {
		return err
	}
	n, err := w.Shape.Bytes(s.Compute)
	if err != nil {
		return err
	}
	return addTo(&c.MovedBytes, int64(n))
}

func product(n int64, shapes ...tensor.Shape) (int64, error) {
	for _, s := range shapes {
		for _, d := range s {
			hi, lo := bits.Mul64(uint64(n), uint64(d))
			if hi != 0 || lo>>62 != 0 {
				return 0, fmt.Errorf("work of %v overflows", shapes)
			}
			n = int64(lo)
		}
	}
	return n, nil
}

func addTo(sum *int64, n int64) error {
	if *sum += n; *sum < 0 || *sum>>62 != 0 {
		return fmt.Errorf("the segment's work overflows")
	}
	return nil
}
