// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// valueSet is a set of a graph's values, indexed by id.
type valueSet []bool

func (s valueSet) hasAny(ids []graph.ValueID) bool {
	return slices.ContainsFunc(ids, func(id graph.ValueID) bool { return s[id] })
}

func (s valueSet) hasAll(ids []graph.ValueID) bool {
	return !slices.ContainsFunc(ids, func(id graph.ValueID) bool { return !s[id] })
}

func (s valueSet) add(ids []graph.ValueID) {
	for _, id := range ids {
		s[id] = true
	}
}

// findProducer returns the node that computes a value, or the zero Node for an input or a constant.
func findProducer(g *graph.Graph, id graph.ValueID) graph.Node {
	for i := range g.Nodes {
		if slices.Contains(g.Nodes[i].Out, id) {
			return g.Nodes[i]
		}
	}
	return graph.Node{}
}

// findDependents returns the selected inputs and all values that are computed from them.
func findDependents(g *graph.Graph, isSelected func(graph.Value) bool) valueSet {
	found := make(valueSet, len(g.Values))
	for _, id := range g.Inputs {
		found[id] = isSelected(g.Values[id])
	}
	for i := range g.Nodes {
		if n := &g.Nodes[i]; found.hasAny(n.In) {
			found.add(n.Out)
		}
	}
	return found
}

// findAncestors returns the given values and their ancestors, through the inputs that follow returns.
func findAncestors(g *graph.Graph, ids []graph.ValueID, follow func(*graph.Node) []graph.ValueID) valueSet {
	found := make(valueSet, len(g.Values))
	found.add(ids)
	for i := range slices.Backward(g.Nodes) {
		if n := &g.Nodes[i]; found.hasAny(n.Out) {
			found.add(follow(n))
		}
	}
	return found
}

// keysAndValues returns the operands K and V of an attention.
func keysAndValues(attention *graph.Node) []graph.ValueID { return attention.In[1:3] }

// dataflow describes how a block derives K and V from its streams.
type dataflow struct {
	fromStream valueSet // the values that depend on a stream
	// residuals maps a stream's input, and its value after each residual addition, to the stream's name.
	residuals map[graph.ValueID]string
	toKeys    valueSet // K and V of all attentions, and their ancestors back to the nearest residuals
}

// analyse returns the dataflow of a block with the given state. It fails if an attention lies on a residual
// path, or between a residual and another attention's K or V.
func analyse(g *graph.Graph, state []graph.Value) (*dataflow, error) {
	d := &dataflow{residuals: map[graph.ValueID]string{}}
	d.fromStream = findDependents(g, func(v graph.Value) bool {
		return isStream(v) && slices.ContainsFunc(state, func(s graph.Value) bool { return s.Name == v.Name })
	})
	var operands, results []graph.ValueID
	for i := range g.Nodes {
		if n := &g.Nodes[i]; n.Op == graph.OpAttention && d.fromStream[n.Out[0]] {
			operands, results = append(operands, keysAndValues(n)...), append(results, n.Out...)
		}
	}
	for k, stream := range state {
		if !isStream(stream) {
			continue
		}
		path := findAncestors(g, g.Outputs[k:k+1], residualInputs)
		if path.hasAny(results) {
			return nil, fmt.Errorf("%s has no residual connection", stream.Name)
		}
		for id, v := range g.Values {
			if path[id] && isSameShape(v.Shape, stream.Shape) {
				d.residuals[graph.ValueID(id)] = stream.Name
			}
		}
	}
	for _, id := range g.Inputs {
		if d.fromStream[id] {
			d.residuals[id] = g.Values[id].Name
		}
	}
	d.toKeys = findAncestors(g, operands, func(n *graph.Node) []graph.ValueID {
		if slices.ContainsFunc(n.Out, func(id graph.ValueID) bool { return d.residuals[id] != "" }) {
			return nil
		}
		return n.In
	})
	for _, id := range results {
		if d.toKeys[id] {
			return nil, fmt.Errorf("keys are computed from the attention %s instead of a stream", g.Values[id].Name)
		}
	}
	return d, nil
}

// residualInputs returns the inputs through which a stream passes a node. A residual addition has the
// stream as its first input.
func residualInputs(n *graph.Node) []graph.ValueID {
	if n.Op == graph.OpConcat {
		return n.In
	}
	return n.In[:1]
}
