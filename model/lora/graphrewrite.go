// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// part rewrites one graph.
func (r *rewriter) part(p part, input, travel graph.Value) {
	g := p.graph
	strength := graph.ValueID(-1)
	bind := func() graph.ValueID {
		if strength < 0 {
			v := travel
			if p.head {
				v = input
			}
			g.Values = append(g.Values, v)
			strength = graph.ValueID(len(g.Values) - 1)
			g.Inputs = append(g.Inputs, strength)
		}
		return strength
	}
	var nodes []graph.Node
	elements := &elementwiseRewriter{rewriter: r, part: p, strength: bind, cached: map[string]graph.ValueID{}}
	for _, n := range g.Nodes {
		switch {
		case n.Op == graph.OpLinear:
			bias := ""
			if len(n.Weights) > 1 {
				bias = g.Weights[n.Weights[1]].Name
			}
			nodes = r.appendLayer(nodes, p, n, g.Weights[n.Weights[0]].Name, bias, bind)
		case len(n.Weights) == 0:
			nodes = append(nodes, n)
		case n.Op == graph.OpTake:
			nodes = elements.appendTable(nodes, n)
		default:
			nodes = elements.appendNorm(nodes, n)
		}
	}
	g.Nodes = nodes
	if p.head {
		from := bind()
		g.Values = append(g.Values, travel)
		to := graph.ValueID(len(g.Values) - 1)
		g.Nodes = append(g.Nodes, graph.Node{Op: graph.OpCast, In: []graph.ValueID{from}, Out: []graph.ValueID{to}})
		g.Outputs = append(g.Outputs, to)
	}
}

// group is a range of a linear's rows that low-rank pairs change together.
type group struct{ first, count int64 }

// groups returns the sorted groups that a weight has in any block of a part. If the bias changes, the first group
// covers all rows.
func (r *rewriter) groups(weight, bias string, p part) []group {
	all := map[group]bool{}
	for i := range p.count {
		w, b := graph.Resolve(weight, int(i)), graph.Resolve(bias, int(i))
		for _, u := range r.out.Added {
			patch := r.out.Uses[u].Patch
			for _, x := range patch.terms(w) {
				all[x.at()] = true
			}
			if len(patch.Full[b]) > 0 {
				all[group{0, r.shapes[w][0]}] = true
			}
		}
	}
	return slices.SortedFunc(maps.Keys(all), func(a, b group) int { return cmp.Or(cmp.Compare(a.first, b.first), cmp.Compare(b.count, a.count)) })
}

// appendLayer appends a linear or a norm, followed by the nodes that add its differences. The last node produces the
// original output value, so the rest of the graph is unchanged.
func (r *rewriter) appendLayer(nodes []graph.Node, p part, n graph.Node, weight, bias string, strength func() graph.ValueID) []graph.Node {
	g := p.graph
	groups, factors := r.groups(weight, bias, p), r.factors(weight, p)
	left := len(groups) + len(factors)
	if left == 0 {
		return append(nodes, n)
	}
	final := n.Out[0]
	made := g.Values[final]
	b := &nodeBuilder{g: g, like: made, nodes: nodes}
	y := b.value(made.Name + ".base")
	n.Out = []graph.ValueID{y}
	b.nodes = append(b.nodes, n)
	x := n.In[0]
	if n.Op != graph.OpLinear { // the difference is of the norm's scale
		x = b.node(made.Name+".plain", graph.Node{Op: n.Op, In: n.In, Attrs: n.Attrs})
	}
	// next returns the value that receives the sum after one more change.
	next := func(name string) graph.ValueID {
		if left--; left == 0 {
			return final
		}
		return b.value(name + ".added")
	}
	layer := strings.TrimSuffix(weight, ".weight")
	for k, at := range groups {
		down, up := r.make(weight, bias, at, p)
		name := fmt.Sprintf("%s.lora.%d", layer, k)
		w := r.weights(p, weight, []string{name + ".down", name + ".up"}, down, up)
		value := fmt.Sprintf("%s.lora.%d", made.Name, k)
		t := b.node(value, graph.Node{Op: graph.OpLowRank, In: []graph.ValueID{x, strength()}, Weights: w[:1], Attrs: graph.Attrs{Ranks: down.ranks}}, graph.Int(up.Shape[1]))
		out := next(value)
		b.nodes = append(b.nodes, graph.Node{Op: graph.OpLowRankAdd, In: []graph.ValueID{y, t}, Out: []graph.ValueID{out}, Weights: w[1:], Attrs: graph.Attrs{First: at.first}})
		y = out
	}
	for k, f := range factors {
		name := fmt.Sprintf("%s.product.%d", layer, k)
		all := r.madeFactors(f)
		w := r.weights(p, weight, []string{name + ".b", name + ".a"}, all...)
		value := fmt.Sprintf("%s.product.%d", made.Name, k)
		d := b.kronecker(value, x, strength(), f, all[0].ranks, w)
		out := next(value)
		b.add(value, y, d, out, f.at)
		y = out
	}
	return b.nodes
}

// weights adds computed weights to a part's graph and records them for every block.
func (r *rewriter) weights(p part, target string, names []string, made ...ComputedWeight) (ids []graph.WeightID) {
	for k, m := range made {
		for i := range p.count {
			m.target = graph.Resolve(target, int(i))
			r.out.Computed[graph.Resolve(names[k], int(i))] = m
		}
		ids = append(ids, graph.WeightID(len(p.graph.Weights)))
		p.graph.Weights = append(p.graph.Weights, graph.Weight{Name: names[k], Shape: m.Shape})
	}
	return ids
}

// make returns the down and up weights of a group. Each rank is the maximum over the blocks.
func (r *rewriter) make(weight, bias string, at group, p part) (down, up ComputedWeight) {
	ranks := make([]int, len(r.out.Added))
	biased := false
	var shape tensor.Shape
	for i := range p.count {
		w, b := graph.Resolve(weight, int(i)), graph.Resolve(bias, int(i))
		shape = r.shapes[w]
		for l, u := range r.out.Added {
			patch := r.out.Uses[u].Patch
			ranks[l] = max(ranks[l], int(rankOf(patch, w, at)))
			biased = biased || at == group{0, shape[0]} && len(patch.Full[b]) > 0
		}
	}
	sum := int64(0)
	for _, n := range ranks {
		sum += int64(n)
	}
	if sum == 0 { // only a bias changes, and operations reject empty weights
		ranks[0], sum = 1, 1
	}
	wide := sum
	if biased {
		wide += int64(len(ranks))
	}
	base := ComputedWeight{DType: r.compute, first: at.first, count: at.count, ranks: ranks, bias: biased}
	down, up = base, base
	down.kind, down.Shape = madeDown, tensor.Shape{sum, shape[len(shape)-1]} // square for a norm
	up.kind, up.Shape = madeUp, tensor.Shape{at.count, wide}
	return down, up
}

// rankOf returns the total rank of one patch's differences of a group.
func rankOf(p *Patch, weight string, at group) (n int64) {
	for _, x := range p.terms(weight) {
		if x.at() == at {
			n += x.rank()
		}
	}
	return n
}
