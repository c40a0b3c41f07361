// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Builder builds one graph. It panics on an unknown value or weight, which is a bug in a family's code.
// graph.Validate finds all other mistakes.
type Builder struct {
	Graph graph.Graph
	// Unbiased is set if linears have no bias.
	Unbiased bool
	// Prefix precedes the names of the values that nodes compute, so that a part can occur twice in a graph.
	Prefix string
}

// Val identifies a value of the graph that is being built.
type Val = graph.ValueID

// Shape lists extents.
func Shape(es ...graph.Expr) []graph.Expr { return es }

func (b *Builder) value(name string, k graph.Kind, s []graph.Expr) Val {
	b.Graph.Values = append(b.Graph.Values, graph.Value{Name: name, Shape: s, Kind: k})
	return Val(len(b.Graph.Values) - 1)
}

// Input adds an input of the graph.
func (b *Builder) Input(v graph.Value) Val {
	id := b.value(v.Name, v.Kind, v.Shape)
	b.Graph.Inputs = append(b.Graph.Inputs, id)
	return id
}

// Constant adds a value that engines compute from a recipe.
func (b *Builder) Constant(c graph.Constant) Val {
	id := b.value(c.Name, graph.F32, c.Shape)
	b.Graph.Constants = append(b.Graph.Constants, id)
	return id
}

// Output adds results, in order.
func (b *Builder) Output(ids ...Val) { b.Graph.Outputs = append(b.Graph.Outputs, ids...) }

// Tap exposes values for verification.
func (b *Builder) Tap(name string, layout graph.TapLayout, ids ...Val) {
	b.Graph.Taps = append(b.Graph.Taps, graph.Tap{Name: name, Values: ids, Layout: layout})
}

func (b *Builder) weight(name string, s ...int64) graph.WeightID {
	b.Graph.Weights = append(b.Graph.Weights, graph.Weight{Name: name, Shape: tensor.Shape(s)})
	return graph.WeightID(len(b.Graph.Weights) - 1)
}

// Node adds an operation with one output of the given name, kind and shape.
func (b *Builder) Node(op graph.Op, a graph.Attrs, name string, k graph.Kind, s []graph.Expr, in ...Val) Val {
	out := b.value(b.Prefix+name, k, s)
	b.Graph.Nodes = append(b.Graph.Nodes, graph.Node{Op: op, In: in, Out: []Val{out}, Attrs: a})
	return out
}

// Like adds an operation whose output has the type of its first input.
func (b *Builder) Like(op graph.Op, a graph.Attrs, name string, in ...Val) Val {
	v := b.Graph.Values[in[0]]
	return b.Node(op, a, name, v.Kind, v.Shape, in...)
}

// Cast converts x to another kind.
func (b *Builder) Cast(name string, k graph.Kind, x Val) Val {
	return b.Node(graph.OpCast, graph.Attrs{}, name, k, b.Graph.Values[x].Shape, x)
}

// Linear adds a linear layer with the weights PREFIX.weight [n,k] and, unless Unbiased is set, PREFIX.bias [n].
func (b *Builder) Linear(name, prefix string, n, k int64, x Val) Val {
	v := b.Graph.Values[x]
	s := slices.Clone(v.Shape)
	s[len(s)-1] = graph.Int(n)
	out := b.Node(graph.OpLinear, graph.Attrs{}, name, v.Kind, s, x)
	weights := []graph.WeightID{b.weight(prefix+".weight", n, k)}
	if !b.Unbiased {
		weights = append(weights, b.weight(prefix+".bias", n))
	}
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Weights = weights
	return out
}

// RMSNorm adds an RMS norm over the last n elements, with the named weight.
func (b *Builder) RMSNorm(name, weight string, eps float64, n int64, x Val) Val {
	out := b.Like(graph.OpRMSNorm, graph.Attrs{Eps: eps}, name, x)
	b.Graph.Nodes[len(b.Graph.Nodes)-1].Weights = []graph.WeightID{b.weight(weight, n)}
	return out
}

// Split splits x along axis into parts of the given names and extents.
func (b *Builder) Split(x Val, axis int, names []string, extents ...graph.Expr) []Val {
	v := b.Graph.Values[x]
	outs := make([]Val, len(names))
	for i, n := range names {
		s := slices.Clone(v.Shape)
		s[axis] = extents[i]
		outs[i] = b.value(b.Prefix+n, v.Kind, s)
	}
	b.Graph.Nodes = append(b.Graph.Nodes, graph.Node{Op: graph.OpSplit, In: []Val{x}, Out: outs, Attrs: graph.Attrs{Axis: axis}})
	return outs
}

// Concat concatenates values along axis. extent is the result's size along that axis.
func (b *Builder) Concat(name string, axis int, extent graph.Expr, in ...Val) Val {
	v := b.Graph.Values[in[0]]
	s := slices.Clone(v.Shape)
	s[axis] = extent
	return b.Node(graph.OpConcat, graph.Attrs{Axis: axis}, name, v.Kind, s, in...)
}

// Reshape gives x another shape.
func (b *Builder) Reshape(name string, s []graph.Expr, x Val) Val {
	return b.Node(graph.OpReshape, graph.Attrs{}, name, b.Graph.Values[x].Kind, s, x)
}
