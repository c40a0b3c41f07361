// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// factors describes the LoKr matrices A [an,ak] and B [bn,bk] of one use on a range of a linear's rows. The
// linear's result changes by (A⊗B)·x. For this, x is split into ak pieces of length bk. B is applied to each piece
// and A across the pieces. This costs 1/an of the full product, which is as large as the weight.
//
// Other products that are not low-rank, such as DoRA, need that full size. For them B is the whole difference and
// there is no A.
type factors struct {
	at             group
	added          int // the use's index among the added uses
	an, ak, bn, bk int64
}

// factors returns the sorted factors that a weight has in any block of a part.
func (r *rewriter) factors(weight string, p part) []factors {
	all := map[factors]bool{}
	for i := range p.count {
		for l, u := range r.out.Added {
			for _, x := range r.out.Uses[u].Patch.Products[graph.Resolve(weight, int(i))] {
				if x.crossed() == 0 {
					all[x.factorsOf(l)] = true
				}
			}
		}
	}
	return slices.SortedFunc(maps.Keys(all), func(a, b factors) int {
		return cmp.Or(cmp.Compare(a.added, b.added), cmp.Compare(a.at.first, b.at.first), cmp.Compare(a.at.count, b.at.count), cmp.Compare(a.an, b.an), cmp.Compare(a.ak, b.ak))
	})
}

func (p *Product) factorsOf(added int) factors {
	f := factors{at: group{p.First, p.Rows}, added: added, bn: p.Rows, bk: p.K}
	if !p.kronecker() {
		return f
	}
	f.an, f.ak = p.A.shape()
	f.bn, f.bk = p.B.shape()
	return f
}

// madeFactors returns the computed weights for B and, if it exists, A.
func (r *rewriter) madeFactors(f factors) []ComputedWeight {
	ranks := make([]int, len(r.out.Added))
	ranks[f.added] = int(f.bn)
	base := ComputedWeight{DType: r.compute, first: f.at.first, count: f.at.count, ranks: ranks, use: r.out.Added[f.added], factor: f}
	b, a := base, base
	b.kind, b.Shape = madeFactorB, tensor.Shape{f.bn, f.bk}
	if f.an == 0 {
		return []ComputedWeight{b}
	}
	a.kind, a.Shape = madeFactorA, tensor.Shape{f.an, f.ak}
	return []ComputedWeight{b, a}
}

// factorRows computes rows of a factor. They are zeros for a block that the file does not change in this way.
func (o *Overlay) factorRows(v []float32, m ComputedWeight, at, n int64) error {
	for i := range o.model.Uses[m.use].Patch.Products[m.target] {
		p := &o.model.Uses[m.use].Patch.Products[m.target][i]
		if p.crossed() > 0 || p.factorsOf(m.factor.added) != m.factor {
			continue
		}
		if m.kind == madeFactorB {
			read := func() ([]float32, error) { return o.factor(m.use, p.B, at, n) }
			if m.factor.an == 0 {
				read = func() ([]float32, error) { return o.whole(m.use, m.target, p, at, n) }
			}
			b, err := read()
			copy(v, b)
			return err
		}
		a, err := o.factor(m.use, p.A, at, n)
		by := o.factorOf(m.use, p)
		for i, x := range a {
			v[i] = x * by
		}
		return err
	}
	return nil
}

// nodeBuilder builds graph nodes whose outputs have the kind and shape of one template value, except in the last
// dimensions.
type nodeBuilder struct {
	g     *graph.Graph
	like  graph.Value
	nodes []graph.Node
}

// value adds a value. The dimensions in last replace the template's last dimension.
func (s *nodeBuilder) value(name string, last ...graph.Expr) graph.ValueID {
	v := graph.Value{Name: name, Kind: s.like.Kind, Shape: slices.Clone(s.like.Shape)}
	if len(last) > 0 {
		v.Shape = append(v.Shape[:len(v.Shape)-1], last...)
	}
	s.g.Values = append(s.g.Values, v)
	return graph.ValueID(len(s.g.Values) - 1)
}

// node adds a node with one output.
func (s *nodeBuilder) node(name string, n graph.Node, last ...graph.Expr) graph.ValueID {
	out := s.value(name, last...)
	n.Out = []graph.ValueID{out}
	s.nodes = append(s.nodes, n)
	return out
}

// kronecker adds nodes that compute strength·(A⊗B)·x, or strength·B·x without an A. The weights w are B and A.
func (s *nodeBuilder) kronecker(name string, x, strength graph.ValueID, f factors, ranks []int, w []graph.WeightID) graph.ValueID {
	one := func(op graph.Op, in graph.ValueID) graph.Node { return graph.Node{Op: op, In: []graph.ValueID{in}} }
	swap := func(in graph.ValueID) graph.Node {
		perm := make([]int, len(s.like.Shape)+1)
		for i := range perm {
			perm[i] = i
		}
		k := len(perm) - 2
		perm[k], perm[k+1] = k+1, k
		n := one(graph.OpTranspose, in)
		n.Attrs.Perm = perm
		return n
	}
	if f.an == 0 {
		return s.node(name, graph.Node{Op: graph.OpLowRank, In: []graph.ValueID{x, strength}, Weights: w, Attrs: graph.Attrs{Ranks: ranks}}, graph.Int(f.bn))
	}
	an, ak, bn, bk := graph.Int(f.an), graph.Int(f.ak), graph.Int(f.bn), graph.Int(f.bk)
	pieces := s.node(name+".pieces", one(graph.OpReshape, x), ak, bk)
	t := s.node(name+".within", graph.Node{Op: graph.OpLowRank, In: []graph.ValueID{pieces, strength}, Weights: w[:1], Attrs: graph.Attrs{Ranks: ranks}}, ak, bn)
	t = s.node(name+".turned", swap(t), bn, ak)
	across := one(graph.OpLinear, t)
	across.Weights = w[1:]
	t = s.node(name+".across", across, bn, an)
	t = s.node(name+".back", swap(t), an, bn)
	return s.node(name, one(graph.OpReshape, t), graph.Int(f.at.count))
}

// add adds nodes that compute out as y plus d, where d starts at column at.first.
func (s *nodeBuilder) add(name string, y, d, out graph.ValueID, at group) {
	width := s.like.Shape[len(s.like.Shape)-1].Value // constant for a linear
	if at.first == 0 && at.count == width {
		s.nodes = append(s.nodes, graph.Node{Op: graph.OpAdd, In: []graph.ValueID{y, d}, Out: []graph.ValueID{out}})
		return
	}
	axis := graph.Attrs{Axis: len(s.like.Shape) - 1}
	var parts []graph.ValueID
	changed := 0
	for i, n := range []int64{at.first, at.count, width - at.first - at.count} {
		if n > 0 {
			if i == 1 {
				changed = len(parts)
			}
			parts = append(parts, s.value(name+[]string{".before", ".changing", ".after"}[i], graph.Int(n)))
		}
	}
	s.nodes = append(s.nodes, graph.Node{Op: graph.OpSplit, In: []graph.ValueID{y}, Out: slices.Clone(parts), Attrs: axis})
	parts[changed] = s.node(name+".changed", graph.Node{Op: graph.OpAdd, In: []graph.ValueID{parts[changed], d}}, graph.Int(at.count))
	s.nodes = append(s.nodes, graph.Node{Op: graph.OpConcat, In: parts, Out: []graph.ValueID{out}, Attrs: axis})
}
