// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Bound is a graph that has been cut for a table. It is immutable.
type Bound struct {
	// Program has the launches and weights of the table's model. Its inputs are StepInput and
	// InvariantInput.
	Program *graph.Program
	graph   *Graph
	cut     *cutGraph
}

// cutGraph is a graph as one piece for each part of a table.
type cutGraph struct {
	pieces      []*piece       // their weights are indices in the part
	leaving     []tensor.Bytes // by part: the size of its output
	step, kept  []slot
	stepBytes   tensor.Bytes
	keptBytes   tensor.Bytes
	outputSlots []slot
	needs       limits
}

// Bind cuts a graph for the table. kept lists the inputs that are sent as conditioning, in ascending
// order. Errors are ErrUnplaced or ErrInvalid.
func (t *Table) Bind(g *Graph, kept []int, compute tensor.DType) (*Bound, error) {
	return t.bind(g, kept, compute, false)
}

// BindAccepted is Bind for a graph that a coordinator has accepted. That coordinator may be of a
// release that allows less for the temporaries of kernels, so the table's arena counts as enough.
// The worker still refuses a piece whose values exceed it.
func (t *Table) BindAccepted(g *Graph, kept []int, compute tensor.DType) (*Bound, error) {
	return t.bind(g, kept, compute, true)
}

func (t *Table) bind(g *Graph, kept []int, compute tensor.DType, isAccepted bool) (*Bound, error) {
	for k, i := range kept {
		if i < 0 || i >= g.inputs || k > 0 && i <= kept[k-1] {
			return nil, invalidf("kept input %d is repeated, out of order, or not among its %d inputs", i, g.inputs)
		}
	}
	c, err := t.cutGraph(g, kept)
	if err != nil {
		return nil, err
	}
	if isAccepted {
		c.needs.Arena = min(c.needs.Arena, t.Limits.Arena)
		for _, p := range c.pieces {
			p.Peak = min(p.Peak, t.Limits.Arena)
		}
	}
	for _, size := range []struct {
		name       string
		need, have tensor.Bytes
	}{
		{"inputs", c.needs.Inputs, t.Limits.Inputs},
		{"values between blocks", c.needs.State, t.Limits.State},
		{"values within a block", c.needs.Arena, t.Limits.Arena},
		{"outputs", c.needs.Output, t.Limits.Output},
	} {
		if size.need > size.have {
			return nil, unplacedf("it needs %v for %s, and the deployment has %v", size.need, size.name, size.have)
		}
	}
	m, err := t.boundModel(c)
	if err != nil {
		return nil, err
	}
	p, err := graph.Specialise(m, nil, compute)
	if err != nil {
		return nil, err
	}
	return &Bound{p, g, c}, nil
}

// binder matches a graph's weights with those of a table.
type binder struct {
	t       *Table
	g       *Graph
	steps   budget
	indices map[int]int // of the graph's weights in the table
}

func (t *Table) cutGraph(g *Graph, kept []int) (*cutGraph, error) {
	b := &binder{t: t, g: g, steps: maxSteps, indices: map[int]int{}}
	if err := b.matchWeights(); err != nil {
		return nil, err
	}
	earliest, err := g.earliestParts(b.findPart)
	if err != nil {
		return nil, err
	}
	if _, err := b.findPart(g.returned, len(t.Parts)-1); err != nil {
		return nil, err
	}
	nodes, crossing, err := g.cut(earliest, len(t.Parts), &b.steps)
	if err != nil {
		return nil, err
	}
	c := g.arrangeInputs(kept)
	inputs := [][]slot{c.step, c.kept}
	for k, memories := range append(crossing, g.outputs) {
		outputs, size := g.arrange(memories)
		p, err := b.buildPiece(k, nodes[k], inputs, outputs)
		if err != nil {
			return nil, err
		}
		c.pieces, c.leaving = append(c.pieces, p), append(c.leaving, size)
		c.needs.Arena = max(c.needs.Arena, p.Peak)
		if k < len(crossing) {
			c.needs.State = max(c.needs.State, size)
		} else {
			c.needs.Output, c.outputSlots = size, outputs
		}
		inputs = [][]slot{outputs}
	}
	return c, nil
}

func (g *Graph) arrangeInputs(kept []int) *cutGraph {
	var step, conditioning []int
	for i := range g.inputs {
		if _, isKept := slices.BinarySearch(kept, i); isKept {
			conditioning = append(conditioning, len(g.weights)+i)
		} else {
			step = append(step, len(g.weights)+i)
		}
	}
	c := &cutGraph{}
	c.step, c.stepBytes = g.arrange(step)
	c.kept, c.keptBytes = g.arrange(conditioning)
	c.needs.Inputs = c.stepBytes + c.keptBytes
	return c
}

// matchWeights checks that the table has every weight in the form in which the graph reads it.
func (b *binder) matchWeights() error {
	for _, s := range b.g.steadyValues() {
		for _, source := range s.sources {
			w := &b.g.weights[source]
			i, ok := b.t.byName[w.name]
			if !ok || b.t.Files[b.t.Weights[i].File] != b.g.files[w.file] {
				return unplacedf("it reads the weight %.200q of file %.21s, which the deployment does not have", w.tensor, b.g.files[w.file])
			}
			if have := &b.t.Weights[i]; have.DType != w.dtype || !have.Shape.Equal(w.shape) {
				return unplacedf("it reads the weight %.200q as %s %v, and the deployment has %s %v", w.tensor, w.dtype, tensor.Shape(w.shape), have.DType, have.Shape)
			}
			b.indices[source] = i
		}
		if _, isReplaced := b.replaced(s.memory); isReplaced {
			continue
		}
		for _, source := range s.sources {
			if b.t.Weights[b.indices[source]].Recipe != nil {
				return unplacedf("the deployment has the weight %.200q with other patches", b.g.weights[source].tensor)
			}
		}
	}
	rows := b.g.linearRows()
	for _, source := range sortedKeys(rows) {
		if rows[source] == 0 && b.t.Weights[b.indices[source]].Rows > 0 {
			return unplacedf("the deployment has the weight %.200q only for linear layers", b.g.weights[source].tensor)
		}
	}
	return nil
}

// replaced returns the weight of the graph that a steady memory has replaced in the table.
func (b *binder) replaced(memory int) (int, bool) {
	s := b.g.steady[memory]
	if s == nil || s.recipe == nil {
		return 0, false
	}
	r := b.t.Weights[b.indices[s.primary]].Recipe
	return s.primary, r != nil && r.Key == s.recipe.Key
}

// findPart returns the first part, beginning at from, that has all weights of the values.
func (b *binder) findPart(values []*steadyValue, from int) (int, error) {
	for isSettled := false; !isSettled; {
		isSettled = true
		for _, s := range values {
			if err := b.steps.spend(len(s.sources)); err != nil {
				return 0, err
			}
			for _, source := range s.sources {
				holders := b.t.holders[b.indices[source]]
				k, isHeld := slices.BinarySearch(holders, from)
				if k == len(holders) {
					return 0, unplacedf("it reads the weight %.200q after its block has been passed", b.g.weights[source].tensor)
				}
				from, isSettled = holders[k], isSettled && isHeld
			}
		}
	}
	return from, nil
}

func (b *binder) buildPiece(part int, nodes []int, inputs [][]slot, outputs []slot) (*piece, error) {
	builder := newPieceBuilder(b.g, &b.steps, b.replaced)
	for _, i := range nodes {
		if err := builder.add(b.g.nodes[i].op); err != nil {
			return nil, err
		}
	}
	for _, s := range outputs {
		if err := builder.require([]int{s.memory}); err != nil {
			return nil, err
		}
	}
	p, err := builder.build(inputs, outputs)
	if err != nil {
		return nil, err
	}
	for k, w := range p.Weights {
		p.Weights[k], _ = slices.BinarySearch(b.t.Parts[part].Weights, b.indices[w]) // findPart has found it there
	}
	return p, nil
}

// PackStep returns the bytes of StepInput. inputs has the bytes of the graph's inputs by their index.
// Kept inputs are ignored. Errors are ErrInvalid.
func (b *Bound) PackStep(inputs [][]byte) ([]byte, error) {
	return b.pack(inputs, b.cut.step, b.Program.Inputs[0].Bytes)
}

// PackInvariant returns the bytes of InvariantInput. Inputs that are not kept are ignored.
func (b *Bound) PackInvariant(inputs [][]byte) ([]byte, error) {
	return b.pack(inputs, b.cut.kept, b.Program.Inputs[1].Bytes)
}

func (b *Bound) pack(inputs [][]byte, slots []slot, size tensor.Bytes) ([]byte, error) {
	g := b.graph
	if len(inputs) != g.inputs {
		return nil, invalidf("it has %d inputs, but %d were sent", g.inputs, len(inputs))
	}
	for _, s := range slots {
		if i := s.memory - len(g.weights); tensor.Bytes(len(inputs[i])) != g.memory(s.memory) {
			return nil, invalidf("input %d has %d bytes, but its layout takes %d", i, len(inputs[i]), int64(g.memory(s.memory)))
		}
	}
	out := make([]byte, size)
	for _, s := range slots {
		copy(out[s.offset:], inputs[s.memory-len(g.weights)])
	}
	return out, nil
}

// Inputs returns the number of the graph's inputs.
func (b *Bound) Inputs() int { return b.graph.inputs }

// Range is a range of bytes in the program's whole output.
type Range struct{ Offset, Length int64 }

// OutputRanges returns where the graph's outputs lie in the program's whole output.
func (b *Bound) OutputRanges() []Range {
	out := make([]Range, len(b.cut.outputSlots))
	for i, s := range b.cut.outputSlots {
		out[i] = Range{int64(s.offset), int64(b.graph.memory(s.memory))}
	}
	return out
}

// EachOutput calls visit with the range and the dtype of each output, until it returns an error. The
// ranges are those of OutputRanges for any table.
func (g *Graph) EachOutput(visit func(Range, tensor.DType) error) error {
	slots, _ := g.arrange(g.outputs)
	for _, s := range slots {
		if err := visit(Range{int64(s.offset), int64(g.memory(s.memory))}, weightDTypes[g.values[s.memory].layout.dtype]); err != nil {
			return err
		}
	}
	return nil
}
