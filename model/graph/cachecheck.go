// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"
)

// maxCaches bounds the caches of one block.
const maxCaches = 16

// blockPart returns the run's block, which reads and outputs its caches behind the other values.
func (r *Run) blockPart(travel []Value) (modelPart, error) {
	p := modelPart{name: r.Name, graph: &r.Block, reads: slices.Concat(r.State, travel), outputs: slices.Clone(r.State), blocks: r.Count, caches: r.Caches}
	if len(r.Caches) > maxCaches {
		return p, fmt.Errorf("run %s has %d caches, at most %d", r.Name, len(r.Caches), maxCaches)
	}
	for _, c := range r.Caches {
		past, all := r.Block.findValue(c.PastName()), r.Block.findValue(c.AllName())
		if past < 0 || all < 0 || !slices.Contains(r.Block.Inputs, past) || slices.Index(r.Block.Outputs, all) != len(p.outputs) {
			return p, fmt.Errorf("%s: cache %s needs the input %s, and %s as output %d", r.Name, quote(c.Name), quote(c.PastName()), quote(c.AllName()), len(p.outputs))
		}
		if slices.ContainsFunc(p.reads, func(v Value) bool { return v.Name == c.PastName() || v.Name == c.AllName() }) {
			return p, fmt.Errorf("%s: cache %s has the name of a state or of a travelling value", r.Name, quote(c.Name))
		}
		p.reads, p.outputs = append(p.reads, r.Block.Values[past]), append(p.outputs, r.Block.Values[all])
	}
	return p, nil
}

// validateCaches checks the rules for caches that do not depend on dimensions. The graphs must be valid.
func (m *Model) validateCaches() error {
	if !m.HasCaches() {
		return nil
	}
	header := Value{Shape: []Expr{Int(HeaderLength)}, Kind: F32}
	if !slices.ContainsFunc(m.Inputs, func(v Value) bool { return v.Name == HeaderInput && v.PerStep && sameDeclared(v, header) }) ||
		!slices.ContainsFunc(m.Travel, func(v Value) bool { return v.Name == HeaderTravel && sameDeclared(v, header) }) {
		return fmt.Errorf("a model with caches needs the per-step input %q and the travelling value %q, both f32 [%d]", HeaderInput, HeaderTravel, HeaderLength)
	}
	if !slices.ContainsFunc(m.Dims, func(d Dim) bool { return d.Name == CachesDim && d.Derived == nil }) {
		return fmt.Errorf("a model with caches needs the free dimension %q", CachesDim)
	}
	for i := range m.Runs {
		r := &m.Runs[i]
		for _, c := range r.Caches {
			if !c.Zeroed && !slices.ContainsFunc(m.Dims, Dim.isPast) {
				return fmt.Errorf("cache %q of %s needs the dimension %q, from 0, with a default and without a request parameter", c.Name, r.Name, PastDim)
			}
			if err := r.Block.checkAliasing(c); err != nil {
				return fmt.Errorf("cache %q of %s: %w", c.Name, r.Name, err)
			}
		}
	}
	return m.validatePastUses()
}

func (d Dim) isPast() bool {
	return d.Name == PastDim && d.Request == "" && d.Default != nil && d.Min == 0 && !d.Choice
}

// checkAliasing returns an error unless the block computes the same if the cache's input and output share a
// buffer. Every retained frame must keep its position in the output, or must never be read.
func (g *Graph) checkAliasing(c Cache) error {
	past, concat := g.findValue(c.PastName()), g.findProducer(g.findValue(c.AllName()))
	if concat.Op != OpConcat {
		return fmt.Errorf("%s must be the result of a concat", c.AllName())
	}
	if concat.In[0] == past {
		return nil
	}
	readers := g.findReaders(past)
	if len(readers) != 1 || readers[0].Op != OpSplit || readers[0].Attrs.Axis != concat.Attrs.Axis || len(readers[0].Out) >= len(concat.In) {
		return fmt.Errorf("%s must begin with %s, or with the parts of its only split", c.AllName(), c.PastName())
	}
	for i, part := range readers[0].Out {
		isRead := len(g.findReaders(part)) > 0 || slices.Contains(g.Outputs, part)
		if in := concat.In[i]; in != part && (isRead || !sameDeclared(g.Values[in], g.Values[part])) {
			return fmt.Errorf("%q must keep its position in %s, or be unread and replaced by a value of its shape", g.Values[part].Name, c.AllName())
		}
	}
	return nil
}

func (g *Graph) findReaders(id ValueID) (readers []*Node) {
	for i := range g.Nodes {
		if slices.Contains(g.Nodes[i].In, id) {
			readers = append(readers, &g.Nodes[i])
		}
	}
	return readers
}

// validatePastUses rejects a dependence on PastDim outside the blocks. Boundaries, constants and the sizes
// of caches are computed once for all forwards of a video.
func (m *Model) validatePastUses() error {
	varying := map[string]bool{PastDim: true}
	varies := func(e Expr) (found bool) {
		e.eachDim(func(name string) { found = found || varying[name] })
		return found
	}
	for _, d := range m.Dims {
		if d.Derived != nil {
			varying[d.Name] = varies(*d.Derived)
		}
	}
	fixed := slices.Concat(m.Inputs, m.Head.Values, m.Tail.Values)
	for _, c := range m.Constants {
		fixed = append(fixed, Value{Name: c.Name, Shape: c.Shape})
		for _, p := range c.Positions {
			fixed = append(fixed, Value{Name: c.Name, Shape: slices.Concat(p.Grid, p.Start, p.Minus)})
		}
	}
	for i := range m.Runs {
		if entry := m.Runs[i].Entry; entry != nil {
			fixed = append(fixed, entry.Values...)
		}
		for _, c := range m.Runs[i].Caches {
			counts := []Expr{c.First, c.Last, c.Chunk}
			if slices.ContainsFunc(counts, Expr.mayShrink) {
				return fmt.Errorf("cache %q has %v frames, %s", c.Name, counts, growthRule)
			}
			fixed = append(fixed, Value{Name: c.Name, Shape: counts})
		}
	}
	for _, v := range fixed {
		if slices.ContainsFunc(v.Shape, varies) {
			return fmt.Errorf("%q depends on the dimension %s, which only values inside a block may", v.Name, PastDim)
		}
	}
	return nil
}
