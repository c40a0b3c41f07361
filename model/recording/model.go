// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The names of a recorded model's inputs. Both are opaque bytes, declared as F32 vectors.
const (
	StepInput      = "x"    // sent with every forward
	InvariantInput = "kept" // sent as conditioning
)

// opaque returns a value that holds the given number of bytes, which is a multiple of 4.
func opaque(name string, size tensor.Bytes) graph.Value {
	return graph.Value{Name: name, Shape: []graph.Expr{graph.Int(int64(size) / 4)}, Kind: graph.F32}
}

// tableModel returns the model at the table's limits, without pieces.
func (t *Table) tableModel() (*graph.Model, error) {
	leaving, parts := make([]tensor.Bytes, len(t.Parts)), make([]*graph.Recorded, len(t.Parts))
	for k := range t.Parts {
		p := &t.Parts[k]
		r := &graph.Recorded{
			Arena: t.Limits.Arena, Operations: p.Operations, Boundary: p.Boundary,
			Cost: graph.Cost{LinearFLOPs: p.Linear, AttentionFLOPs: p.Attention, MovedBytes: p.Moved},
		}
		for i, index := range p.Weights {
			w := &t.Weights[index]
			elements, _ := w.Shape.Elements() // index has bounded it
			r.Cost.WeightElements += elements
			r.Weights = append(r.Weights, graph.RecordedWeight{DType: weightDTypes[w.DType], Linear: w.Rows > 0, Rows: w.Rows})
			if w.Recipe == nil {
				continue
			}
			text, err := p.encodeRecipe(w.Recipe)
			if err != nil {
				return nil, fmt.Errorf("weight %.200q: %w", w.Tensor, err)
			}
			r.Prepare = append(r.Prepare, graph.Preparation{Weight: i, Piece: text})
		}
		leaving[k], parts[k] = t.Limits.State, r
	}
	leaving[len(leaving)-1] = t.Limits.Output
	return t.assemble(t.Limits.Inputs, t.Limits.Inputs, leaving, parts), nil
}

// encodeRecipe returns a recipe's piece with the part's indices of weights.
func (p *tablePart) encodeRecipe(r *recipe) ([]byte, error) {
	out := r.Piece
	out.Weights = make([]int, len(r.Piece.Weights))
	for k, w := range r.Piece.Weights {
		var ok bool
		if out.Weights[k], ok = slices.BinarySearch(p.Weights, w); !ok {
			return nil, fmt.Errorf("part %.200q lacks a weight of its recipe", p.Name)
		}
	}
	return out.encode()
}

// boundModel returns the model of one graph. Its blocks have the weights of the table's model.
func (t *Table) boundModel(c *cutGraph) (*graph.Model, error) {
	parts := make([]*graph.Recorded, len(c.pieces))
	for k, p := range c.pieces {
		text, err := p.encode()
		if err != nil {
			return nil, fmt.Errorf("encode the piece of %s: %w", t.Parts[k].Name, err)
		}
		loaded := t.loadedPart(k)
		parts[k] = &graph.Recorded{Weights: loaded.Weights, Piece: text, Arena: p.Peak, Cost: p.work.cost(), Operations: len(p.Ops), Boundary: c.leaving[k]}
		parts[k].Cost.WeightElements = loaded.Cost.WeightElements
	}
	return t.assemble(c.stepBytes, c.keptBytes, c.leaving, parts), nil
}

func (t *Table) loadedPart(k int) *graph.Recorded {
	switch k {
	case 0:
		return t.model.Head.Nodes[0].Recorded
	case len(t.Parts) - 1:
		return t.model.Tail.Nodes[0].Recorded
	}
	return t.model.Runs[k-1].Block.Nodes[0].Recorded
}

// opSet is the op set of the first release that computes recorded graphs. They use no later operation.
const opSet = 6

// assemble chains the parts. leaving is the size of each part's output.
func (t *Table) assemble(step, kept tensor.Bytes, leaving []tensor.Bytes, parts []*graph.Recorded) *graph.Model {
	leaving = slices.Clone(leaving)
	leaving[0] = max(leaving[0], leaving[1]) // a run has one state, which the head makes too
	leaving[1] = leaving[0]
	last := len(parts) - 1
	m := &graph.Model{
		Arch: graph.RecordedArch, OpSet: opSet,
		Inputs: []graph.Value{opaque(StepInput, max(step, graph.Align)), opaque(InvariantInput, kept)},
		Output: opaque("out", max(leaving[last], graph.Align)),
	}
	inputs := m.Inputs
	for k, r := range parts {
		state := opaque("state", max(leaving[k], graph.Align))
		g := t.partGraph(k, inputs, opaque("next", max(leaving[k], graph.Align)), r)
		switch k {
		case 0:
			m.Head = g
		case last:
			m.Tail = g
		default:
			m.Runs = append(m.Runs, graph.Run{Name: t.Parts[k].Name, Count: 1, Block: g, State: []graph.Value{state}})
		}
		inputs = []graph.Value{state}
	}
	return m
}

func (t *Table) partGraph(k int, inputs []graph.Value, output graph.Value, r *graph.Recorded) graph.Graph {
	g := graph.Graph{Values: append(slices.Clone(inputs), output), Outputs: []graph.ValueID{graph.ValueID(len(inputs))}}
	for i := range inputs {
		g.Inputs = append(g.Inputs, graph.ValueID(i))
	}
	n := graph.Node{Op: graph.OpRecorded, In: g.Inputs, Out: g.Outputs, Recorded: r}
	for i, w := range t.Parts[k].Weights {
		g.Weights = append(g.Weights, graph.Weight{Name: t.name(w), Shape: t.Weights[w].Shape})
		n.Weights = append(n.Weights, graph.WeightID(i))
	}
	g.Nodes = []graph.Node{n}
	return g
}
