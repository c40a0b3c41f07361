// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// chooseElementwise decides for each added LoRA whether its differences of norms
// and tables are added element by element.
//
// Otherwise the difference of a norm's scale is added as a diagonal matrix, which
// costs as much as two linears. A LoRA that needs nothing of op set 6 keeps that
// form, because the other one rounds differently and would change its images. The choice
// depends on the LoRA alone, so a second LoRA at strength 0 changes no bits.
func (r *rewriter) chooseElementwise() {
	all := weightsOf(r.out.Graph, func(n *graph.Node) bool { return n.Op != graph.OpLinear })
	unknownToOlder := weightsOf(r.out.Graph, func(n *graph.Node) bool {
		return n.Op == graph.OpTake || n.Op == graph.OpLayerNorm && len(n.Weights) > 1 || n.Attrs.Plus1
	})
	for _, u := range r.out.Added {
		patch := *r.out.Uses[u].Patch
		for name := range unknownToOlder {
			patch.extended = patch.extended || patch.changes(name)
		}
		if patch.extended {
			patch.elementwise = all
			r.out.Uses[u].Patch = &patch
		}
	}
}

// weightsOf returns the resolved names of the weights of the selected nodes.
func weightsOf(m *graph.Model, selected func(*graph.Node) bool) map[string]bool {
	names := map[string]bool{}
	for _, p := range parts(m) {
		for k := range p.graph.Nodes {
			if n := &p.graph.Nodes[k]; selected(n) {
				for _, id := range n.Weights {
					for i := range p.count {
						names[graph.Resolve(p.graph.Weights[id].Name, int(i))] = true
					}
				}
			}
		}
	}
	return names
}

// elementwiseRewriter adds the differences of norms and tables to one graph.
type elementwiseRewriter struct {
	*rewriter
	part     part
	strength func() graph.ValueID     // binds the strengths of all added LoRAs
	cached   map[string]graph.ValueID // values that several layers share, by name
}

// appendTable appends a node that takes rows of a weight, and adds the same rows
// of the weight's differences to its result.
func (e *elementwiseRewriter) appendTable(nodes []graph.Node, n graph.Node) []graph.Node {
	g := e.part.graph
	table, final := g.Weights[n.Weights[0]], n.Out[0]
	if len(e.usesOf(table.Name)) == 0 {
		return append(nodes, n)
	}
	s := &nodeBuilder{g: g, like: g.Values[final], nodes: nodes}
	y := s.node(s.like.Name+".base", n)
	diff := e.weightedSum(s, s.like.Name+".diff", table.Name, table.Shape, n.In[0])
	return append(s.nodes, graph.Node{Op: graph.OpAdd, In: []graph.ValueID{y, diff}, Out: []graph.ValueID{final}})
}

// appendNorm appends a norm with weights, and adds to its result the normalised
// input times the differences of its scale, then the differences of its bias.
func (e *elementwiseRewriter) appendNorm(nodes []graph.Node, n graph.Node) []graph.Node {
	g := e.part.graph
	scale, final := g.Weights[n.Weights[0]].Name, n.Out[0]
	changed := slices.DeleteFunc(slices.Clone(n.Weights), func(id graph.WeightID) bool { return len(e.usesOf(g.Weights[id].Name)) == 0 })
	if len(changed) == 0 {
		return e.appendLayer(nodes, e.part, n, scale, "", e.strength)
	}
	s := &nodeBuilder{g: g, like: g.Values[final]}
	name := s.like.Name
	y := s.value(name + ".unpatched")
	n.Out = []graph.ValueID{y}
	s.nodes = e.appendLayer(nodes, e.part, n, scale, "", e.strength)
	for k, id := range changed {
		prefix := fmt.Sprintf("%s.diff.%d", name, k)
		diff := e.vector(s, prefix, g.Weights[id])
		if id == n.Weights[0] {
			normalised := s.node(name+".normalised", graph.Node{Op: n.Op, In: n.In, Attrs: graph.Attrs{Eps: n.Attrs.Eps}})
			diff = s.node(prefix+".scaled", graph.Node{Op: graph.OpMul, In: []graph.ValueID{normalised, diff}})
		}
		out := final
		if k < len(changed)-1 {
			out = s.value(prefix + ".added")
		}
		s.nodes = append(s.nodes, graph.Node{Op: graph.OpAdd, In: []graph.ValueID{y, diff}, Out: []graph.ValueID{out}})
		y = out
	}
	return s.nodes
}

// usesOf returns the added LoRAs that change a weight element by element in any
// block, as indices of Model.Added.
func (e *elementwiseRewriter) usesOf(weight string) (added []int) {
	for l, u := range e.out.Added {
		patch := e.out.Uses[u].Patch
		for i := range e.part.count {
			if name := graph.Resolve(weight, int(i)); patch.elementwise[name] && patch.changes(name) {
				added = append(added, l)
				break
			}
		}
	}
	return added
}

// vector returns the weighted sum of the differences of a norm's weight [D], as
// [1,…,1,D] so that it broadcasts over the sketch's values.
func (e *elementwiseRewriter) vector(s *nodeBuilder, name string, w graph.Weight) graph.ValueID {
	shape := slices.Repeat(tensor.Shape{1}, len(s.like.Shape))
	shape[len(shape)-1] = w.Shape[0]
	row := &nodeBuilder{g: s.g, like: graph.Value{Kind: graph.Compute, Shape: extents(shape)}, nodes: s.nodes}
	sum := e.weightedSum(row, name, w.Name, shape, e.firstRow())
	s.nodes = row.nodes
	return sum
}

// weightedSum returns Σ strength·difference over the LoRAs that change a weight.
// Each difference is a made weight of the given shape, of which rows are taken.
func (e *elementwiseRewriter) weightedSum(s *nodeBuilder, name, weight string, shape tensor.Shape, rows graph.ValueID) (sum graph.ValueID) {
	for k, l := range e.usesOf(weight) {
		made := ComputedWeight{Shape: shape, DType: e.compute, kind: madeDifference, use: e.out.Added[l]}
		w := e.weights(e.part, weight, []string{fmt.Sprintf("%s.diff.%d", weight, l)}, made)
		prefix := fmt.Sprintf("%s.%d", name, l)
		diff := s.node(prefix, graph.Node{Op: graph.OpTake, In: []graph.ValueID{rows}, Weights: w})
		diff = s.node(prefix+".weighted", graph.Node{Op: graph.OpMul, In: []graph.ValueID{diff, e.strengthOf(s, l)}})
		if k > 0 {
			diff = s.node(prefix+".sum", graph.Node{Op: graph.OpAdd, In: []graph.ValueID{sum, diff}})
		}
		sum = diff
	}
	return sum
}

// strengthOf returns the strength of added LoRA l in the compute dtype, as
// [1,…,1] so that it broadcasts over the sketch's values.
func (e *elementwiseRewriter) strengthOf(s *nodeBuilder, l int) graph.ValueID {
	add := func(name string, shape ...int64) graph.ValueID {
		s.g.Values = append(s.g.Values, graph.Value{Name: name, Kind: graph.Compute, Shape: extents(shape)})
		e.cached[name] = graph.ValueID(len(s.g.Values) - 1)
		return e.cached[name]
	}
	single := func(l int) string { return fmt.Sprintf("%s.%d", StrengthInput, l) }
	if _, ok := e.cached[single(l)]; !ok {
		var each []graph.ValueID
		for i := range e.out.Added {
			each = append(each, add(single(i), 1))
		}
		all := each[0]
		if len(each) > 1 {
			all = add(StrengthInput+".cast", int64(len(each)))
		}
		s.nodes = append(s.nodes, graph.Node{Op: graph.OpCast, In: []graph.ValueID{e.strength()}, Out: []graph.ValueID{all}})
		if len(each) > 1 {
			s.nodes = append(s.nodes, graph.Node{Op: graph.OpSplit, In: []graph.ValueID{all}, Out: each})
		}
	}
	rank := len(s.like.Shape)
	name := fmt.Sprintf("%s.rank%d", single(l), rank)
	if _, ok := e.cached[name]; !ok {
		out := add(name, slices.Repeat([]int64{1}, rank)...)
		s.nodes = append(s.nodes, graph.Node{Op: graph.OpReshape, In: []graph.ValueID{e.cached[single(l)]}, Out: []graph.ValueID{out}})
	}
	return e.cached[name]
}

// firstRow returns the constant [0], with which a take reads a weight of one row.
func (e *elementwiseRewriter) firstRow() graph.ValueID {
	const name = "lora.first_row"
	if id, ok := e.cached[name]; ok {
		return id
	}
	m, g, one := e.out.Graph, e.part.graph, extents(tensor.Shape{1})
	if !slices.ContainsFunc(m.Constants, func(c graph.Constant) bool { return c.Name == name }) {
		m.Constants = append(m.Constants, graph.Constant{Name: name, Recipe: graph.Numbers, Shape: one, Positions: []graph.Positions{{Grid: one, Axes: []int{-1}}}})
	}
	g.Values = append(g.Values, graph.Value{Name: name, Kind: graph.F32, Shape: one})
	e.cached[name] = graph.ValueID(len(g.Values) - 1)
	g.Constants = append(g.Constants, e.cached[name])
	return e.cached[name]
}

// extents returns a shape as constant expressions.
func extents(s tensor.Shape) []graph.Expr {
	out := make([]graph.Expr, len(s))
	for i, n := range s {
		out[i] = graph.Int(n)
	}
	return out
}

// differenceRows computes n rows of the difference that one LoRA makes to a
// norm's weight or a table at strength 1. They are zero in a block that the LoRA
// does not change.
func (o *Overlay) differenceRows(v []float32, m ComputedWeight, at, n, width int64) error {
	patch := o.model.Uses[m.use].Patch
	if t, ok := patch.towards[m.target]; ok {
		return o.addReplacement(v, m.use, m.target, t.Name, 1, at, n)
	}
	for _, p := range patch.Pairs[m.target] {
		if err := o.addPair(v, m.use, p, 1, at, n, width); err != nil {
			return err
		}
	}
	for _, d := range patch.Full[m.target] {
		if err := o.addFull(v, m.use, d, 1, at, n, width); err != nil {
			return err
		}
	}
	for i := range patch.Products[m.target] {
		p := &patch.Products[m.target][i]
		from, to := max(p.First, at), min(p.First+p.Rows, at+n)
		if from >= to {
			continue
		}
		diff, err := o.whole(m.use, m.target, p, from-p.First, to-from)
		if err != nil {
			return err
		}
		addTimes(v[(from-at)*width:], diff, 1)
	}
	return nil
}

// addReplacement adds strength·(replacement - checkpoint's) to n elements of a
// norm's weight.
func (o *Overlay) addReplacement(v []float32, use int, weight, replacement string, strength float32, at, n int64) error {
	diff, err := values(o.files[use], replacement, at, n, 1)
	if err != nil {
		return err
	}
	old := make([]float32, n)
	if err := o.base(old, weight, at, n, 1); err != nil {
		return err
	}
	addTimes(diff, old, -1)
	addTimes(v, diff, strength)
	return nil
}
