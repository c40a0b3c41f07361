// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// editor adds to a copy of a graph. The ids of the original stay valid.
type editor struct {
	graph.Graph
	names map[string]bool // of all values
	// replaced maps a value of the original to the value that later nodes read instead.
	replaced map[graph.ValueID]graph.ValueID
}

func newEditor(g *graph.Graph) *editor {
	e := &editor{Graph: *g, names: map[string]bool{}, replaced: map[graph.ValueID]graph.ValueID{}}
	e.Values, e.Weights, e.Nodes = slices.Clone(g.Values), slices.Clone(g.Weights), slices.Clone(g.Nodes)
	e.Inputs, e.Outputs = slices.Clone(g.Inputs), slices.Clone(g.Outputs)
	for _, v := range g.Values {
		e.names[v.Name] = true
	}
	return e
}

// addValue adds a value. It makes the name unique if it is in use.
func (e *editor) addValue(v graph.Value) graph.ValueID {
	id := graph.ValueID(len(e.Values))
	if e.names[v.Name] {
		v.Name = fmt.Sprintf("%s~%d", v.Name, id)
	}
	e.Values, e.names[v.Name] = append(e.Values, v), true
	return id
}

func (e *editor) addInput(v graph.Value) graph.ValueID {
	id := e.addValue(v)
	e.Inputs = append(e.Inputs, id)
	return id
}

// addOutput appends an output. An input passes through a reshape, because a node must compute each output.
func (e *editor) addOutput(id graph.ValueID) {
	if slices.Contains(e.Inputs, id) {
		id = e.apply(graph.OpReshape, graph.Attrs{}, e.Values[id], id)
	}
	e.Outputs = append(e.Outputs, id)
}

// addNode appends n with one new output, and returns that output.
func (e *editor) addNode(n graph.Node, out graph.Value) graph.ValueID {
	n.Out = []graph.ValueID{e.addValue(out)}
	e.Nodes = append(e.Nodes, n)
	return n.Out[0]
}

// apply is addNode for an operation without weights.
func (e *editor) apply(op graph.Op, a graph.Attrs, out graph.Value, in ...graph.ValueID) graph.ValueID {
	return e.addNode(graph.Node{Op: op, Attrs: a, In: in}, out)
}

// keepNode appends a node of the original, with its replaced inputs substituted.
func (e *editor) keepNode(n graph.Node) {
	n.In = mapIDs(n.In, func(id graph.ValueID) graph.ValueID {
		if other, ok := e.replaced[id]; ok {
			return other
		}
		return id
	})
	e.Nodes = append(e.Nodes, n)
}

// reshape returns x in the given shape. Like split and concat, it adds no node if nothing changes.
func (e *editor) reshape(x graph.ValueID, shape []graph.Expr) graph.ValueID {
	v := e.Values[x]
	if isSameShape(v.Shape, shape) {
		return x
	}
	v.Shape = shape
	return e.apply(graph.OpReshape, graph.Attrs{}, v, x)
}

func (e *editor) split(x graph.ValueID, axis int, extents []graph.Expr) []graph.ValueID {
	if len(extents) == 1 {
		return []graph.ValueID{x}
	}
	n := graph.Node{Op: graph.OpSplit, Attrs: graph.Attrs{Axis: axis}, In: []graph.ValueID{x}}
	for _, extent := range extents {
		n.Out = append(n.Out, e.addValue(withExtent(e.Values[x], axis, extent)))
	}
	e.Nodes = append(e.Nodes, n)
	return n.Out
}

func (e *editor) concat(out graph.Value, axis int, in []graph.ValueID) graph.ValueID {
	if len(in) == 1 {
		return in[0]
	}
	return e.apply(graph.OpConcat, graph.Attrs{Axis: axis}, out, in...)
}

// prune returns the graph without the nodes, values, weights and taps on which no output depends (dead
// code elimination). The ids change.
func (e *editor) prune() graph.Graph {
	var out graph.Graph
	value, weight := renumber[graph.ValueID](e.Values, &out.Values), renumber[graph.WeightID](e.Weights, &out.Weights)
	isNeeded := findAncestors(&e.Graph, slices.Concat(e.Outputs, e.Inputs, e.Constants), func(n *graph.Node) []graph.ValueID { return n.In })
	out.Inputs, out.Constants = mapIDs(e.Inputs, value), mapIDs(e.Constants, value)
	for _, n := range e.Nodes {
		if isNeeded.hasAny(n.Out) {
			n.In, n.Out, n.Weights = mapIDs(n.In, value), mapIDs(n.Out, value), mapIDs(n.Weights, weight)
			out.Nodes = append(out.Nodes, n)
		}
	}
	out.Outputs = mapIDs(e.Outputs, value)
	for _, t := range e.Taps {
		if isNeeded.hasAll(t.Values) {
			t.Values = mapIDs(t.Values, value)
			out.Taps = append(out.Taps, t)
		}
	}
	return out
}

// renumber returns a function that maps an index in from to an index in to. It appends each element to to
// on its first use.
func renumber[ID ~int32, T any](from []T, to *[]T) func(ID) ID {
	ids := map[ID]ID{}
	return func(old ID) ID {
		if _, ok := ids[old]; !ok {
			ids[old] = ID(len(*to))
			*to = append(*to, from[old])
		}
		return ids[old]
	}
}

func mapIDs[ID ~int32](ids []ID, f func(ID) ID) (out []ID) {
	for _, id := range ids {
		out = append(out, f(id))
	}
	return out
}

// withExtent returns v with another extent along one axis.
func withExtent(v graph.Value, axis int, extent graph.Expr) graph.Value {
	v.Shape = slices.Clone(v.Shape)
	v.Shape[axis] = extent
	return v
}

func isSameShape(a, b []graph.Expr) bool {
	return slices.EqualFunc(a, b, func(x, y graph.Expr) bool { return x.String() == y.String() })
}
