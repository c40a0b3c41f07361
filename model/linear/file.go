// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linear

import (
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// File describes the weights of a checkpoint, by resolved name.
type File struct {
	Stored   map[string]tensor.DType
	Products map[string]quantised.Product // A missing weight is quantised.Unspecified.

	PrefersInt8Attention bool // as in kernels.Model
}

// Weight returns the description of a weight, or of a range of its rows.
func (f File) Weight(name string) Weight {
	name = graph.WholeWeight(name)
	return Weight{f.Stored[name], f.Products[name]}
}

// matrices returns the weights of a graph that a kernel for linear layers could multiply.
func matrices(g *graph.Graph) (out []graph.Weight) {
	for _, n := range g.Nodes {
		switch {
		case n.Op == graph.OpLinear:
			out = append(out, g.Weights[n.Weights[0]])
		case n.Recorded != nil:
			for i, w := range n.Recorded.Weights {
				if w.Linear {
					out = append(out, g.Weights[i])
				}
			}
		}
	}
	return out
}

// Model returns the facts by which kernels are chosen for a model with this file.
func (f File) Model(m *graph.Model) kernels.Model {
	out := kernels.Model{PrefersInt8Attention: f.PrefersInt8Attention}
	hasScaledFP8 := false
	visit := func(g *graph.Graph, index int) {
		for _, matrix := range matrices(g) {
			w := f.Weight(graph.Resolve(matrix.Name, index))
			out.Quantised = out.Quantised || w.DType.Blocked() || w.DType.Size() == 1
			role := w.Role(matrix.Shape[1])
			hasScaledFP8 = hasScaledFP8 || role == kernels.FP8 && w.Product == quantised.InCodes
			if role != "" && !slices.Contains(out.Products, role) {
				out.Products = append(out.Products, role)
			}
		}
	}
	visit(&m.Head, 0)
	visit(&m.Tail, 0)
	for i := range m.Runs {
		run := &m.Runs[i]
		if run.Entry != nil {
			visit(run.Entry, 0)
		}
		for index := range int(run.Count) {
			visit(&run.Block, index)
		}
	}
	slices.Sort(out.Products)
	out.UnscaledFP8 = !hasScaledFP8 && slices.Contains(out.Products, kernels.FP8)
	return out
}
