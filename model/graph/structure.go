// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"slices"
)

// validate checks a graph's structure: bounds, names, references, single
// assignment, order, arity and bindings.
func (g *Graph) validate(reads, outputs []Value, constants []Constant) error {
	if len(g.Values) > maxValues || len(g.Nodes) > maxNodes || len(g.Weights) > maxValues || len(g.Taps) > maxValues {
		return fmt.Errorf("%d values, %d nodes, %d weights, %d taps: the graph is too large", len(g.Values), len(g.Nodes), len(g.Weights), len(g.Taps))
	}
	seen := make(map[string]bool, len(g.Values))
	for _, v := range g.Values {
		if err := checkValue(v); err != nil {
			return err
		}
		if seen[v.Name] {
			return fmt.Errorf("value %q is defined twice", v.Name)
		}
		seen[v.Name] = true
	}
	if err := g.validateWeights(); err != nil {
		return err
	}
	defined := make([]bool, len(g.Values))
	if err := g.bindInputs(defined, reads, constants); err != nil {
		return err
	}
	bound := slices.Clone(defined)
	usedBy := make([]Op, len(g.Weights))
	for i := range g.Nodes {
		if err := g.validateNode(&g.Nodes[i], defined, usedBy); err != nil {
			return fmt.Errorf("node %d (%s): %w", i, quote(string(g.Nodes[i].Op)), err)
		}
	}
	for i, ok := range defined {
		if !ok {
			return fmt.Errorf("value %q is never computed", g.Values[i].Name)
		}
	}
	for i, op := range usedBy {
		if op == "" {
			return fmt.Errorf("weight %q is never used", g.Weights[i].Name)
		}
	}
	for i, v := range g.Values {
		if slices.ContainsFunc(v.Shape, Expr.mayShrink) && !g.isSplitOutput(ValueID(i)) {
			return fmt.Errorf("value %q is %v, %s", v.Name, v.Shape, growthRule)
		}
	}
	if err := g.validateOutputs(bound, outputs); err != nil {
		return err
	}
	return g.validateTaps()
}

// isSplitOutput reports whether a value is an output of a split.
func (g *Graph) isSplitOutput(id ValueID) bool {
	return slices.ContainsFunc(g.Nodes, func(n Node) bool { return n.Op == OpSplit && slices.Contains(n.Out, id) })
}

func (g *Graph) validateWeights() error {
	seen := make(map[string]bool, len(g.Weights))
	for _, w := range g.Weights {
		if err := checkName("weight", w.Name); err != nil {
			return err
		}
		if seen[w.Name] {
			return fmt.Errorf("weight %q is defined twice", w.Name)
		}
		seen[w.Name] = true
		n, err := w.Shape.Elements()
		if err != nil {
			return fmt.Errorf("weight %q: %w", w.Name, err)
		}
		if n == 0 || n > maxWeight || len(w.Shape) > maxRank {
			return fmt.Errorf("weight %q has shape %v: it is empty or too large", w.Name, w.Shape)
		}
	}
	return nil
}

func (g *Graph) bindInputs(defined []bool, reads []Value, constants []Constant) error {
	for _, id := range g.Inputs {
		v, err := g.define(id, defined)
		if err != nil {
			return fmt.Errorf("input: %w", err)
		}
		i := slices.IndexFunc(reads, func(r Value) bool { return r.Name == v.Name })
		if i < 0 {
			return fmt.Errorf("input %q is not available to this part of the model", v.Name)
		}
		if !sameDeclared(*v, reads[i]) {
			return fmt.Errorf("input %q differs in kind or shape from its source", v.Name)
		}
	}
	for _, id := range g.Constants {
		v, err := g.define(id, defined)
		if err != nil {
			return fmt.Errorf("constant: %w", err)
		}
		i := slices.IndexFunc(constants, func(c Constant) bool { return c.Name == v.Name })
		if i < 0 {
			return fmt.Errorf("constant %q is unknown", v.Name)
		}
		if !sameDeclared(*v, Value{Name: v.Name, Shape: constants[i].Shape, Kind: F32}) {
			return fmt.Errorf("constant %q differs in kind or shape from its definition", v.Name)
		}
	}
	return nil
}

// define marks a value as defined. It returns an error if the value does not exist or is already defined.
func (g *Graph) define(id ValueID, defined []bool) (*Value, error) {
	if id < 0 || int(id) >= len(g.Values) {
		return nil, fmt.Errorf("value %d does not exist", id)
	}
	if defined[id] {
		return nil, fmt.Errorf("value %q is assigned twice", g.Values[id].Name)
	}
	defined[id] = true
	return &g.Values[id], nil
}

// validateNode checks a node, and records its outputs in defined and its weights in usedBy. Only nodes of
// one operation may share a weight, because engines pack a weight for its operation.
func (g *Graph) validateNode(n *Node, defined []bool, usedBy []Op) error {
	a, ok := operations[n.Op]
	if !ok {
		return fmt.Errorf("unknown operation: op set %d does not have it", OpSet)
	}
	if n.Op == OpAllReduce {
		return fmt.Errorf("reserved for tensor parallelism, which op set %d does not have", OpSet)
	}
	if !inRange(len(n.In), a.minIn, a.maxIn) || !inRange(len(n.Out), a.minOut, a.maxOut) || !inRange(len(n.Weights), a.minW, a.maxW) ||
		len(n.In) > maxParts || len(n.Out) > maxParts {
		return fmt.Errorf("wrong number of operands: %d inputs, %d outputs, %d weights", len(n.In), len(n.Out), len(n.Weights))
	}
	if len(n.Attrs.Ranks) > maxParts {
		return fmt.Errorf("%d ranks, at most %d", len(n.Attrs.Ranks), maxParts)
	}
	if len(n.Attrs.Perm) > maxRank {
		return fmt.Errorf("permutation of %d dimensions is too long", len(n.Attrs.Perm))
	}
	if err := a.checkAttrs(n.Op, n.Attrs); err != nil {
		return err
	}
	for _, id := range n.In {
		if id < 0 || int(id) >= len(g.Values) {
			return fmt.Errorf("input value %d does not exist", id)
		}
		if !defined[id] {
			return fmt.Errorf("value %q is used before it is computed", g.Values[id].Name)
		}
	}
	for _, id := range n.Weights {
		if id < 0 || int(id) >= len(g.Weights) {
			return fmt.Errorf("weight %d does not exist", id)
		}
		if usedBy[id] != "" && (usedBy[id] != n.Op || g.stateBits() == 0) {
			return fmt.Errorf("weight %q is used twice", g.Weights[id].Name)
		}
		usedBy[id] = n.Op
	}
	for _, id := range n.Out {
		if _, err := g.define(id, defined); err != nil {
			return err
		}
	}
	return nil
}

func (g *Graph) validateOutputs(bound []bool, outputs []Value) error {
	if len(g.Outputs) != len(outputs) {
		return fmt.Errorf("%d outputs, must be %d", len(g.Outputs), len(outputs))
	}
	for i, id := range g.Outputs {
		if id < 0 || int(id) >= len(g.Values) {
			return fmt.Errorf("output value %d does not exist", id)
		}
		v := g.Values[id]
		if bound[id] {
			return fmt.Errorf("output %q is an input or a constant, but must be computed by a node", v.Name)
		}
		if slices.Contains(g.Outputs[:i], id) {
			return fmt.Errorf("output %q is listed twice", v.Name)
		}
		if !sameDeclared(v, outputs[i]) {
			return fmt.Errorf("output %q differs in kind or shape from %q, which it is bound to", v.Name, outputs[i].Name)
		}
	}
	return nil
}

func (g *Graph) validateTaps() error {
	for _, t := range g.Taps {
		if err := checkName("tap", t.Name); err != nil {
			return err
		}
		want, dims := 1, 0
		switch t.Layout {
		case TapAsIs:
		case TapHeadsFirst:
			dims = 4
		case TapRotation:
			want, dims = 2, 2
		default:
			return fmt.Errorf("tap %q has an unknown layout", t.Name)
		}
		if len(t.Values) != want {
			return fmt.Errorf("tap %q shows %d values, must be %d", t.Name, len(t.Values), want)
		}
		for _, id := range t.Values {
			if id < 0 || int(id) >= len(g.Values) {
				return fmt.Errorf("tap %q shows value %d, which does not exist", t.Name, id)
			}
			if dims > 0 && len(g.Values[id].Shape) != dims {
				return fmt.Errorf("tap %q shows %q, which does not have %d dimensions", t.Name, g.Values[id].Name, dims)
			}
		}
	}
	return nil
}
