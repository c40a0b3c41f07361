// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// references returns the number of reference latents that the graph accepts. A model with concat channels accepts
// none, because references lack these channels.
func (f Model) references() int {
	if f.Concat > 0 {
		return 0
	}
	return Refs
}

// dims returns FLUX.1's dimensions. H2 and W2 are the rows and columns of tokens. S_x counts the image's tokens,
// and S_img includes the references' tokens.
func dims(refs int) []graph.Dim {
	two := graph.Int(patch)
	dims := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "h", Min: patch, Max: 1024, Request: "height", Unit: pixels},
		{Name: "w", Min: patch, Max: 1024, Request: "width", Unit: pixels},
		{Name: "mask", Max: 1, Request: "attention_mask", Unit: 1},
	}
	if refs > 0 {
		dims = append(dims, graph.Dim{Name: "ref_method", Max: RefUXO, Request: "ref_method", Unit: 1, Choice: true})
	}
	tokens := []graph.Expr{graph.D("S_x")}
	for k := range refs {
		tokens = append(tokens, layers.RefTokens(k))
	}
	dims = append(append(dims, layers.RefSizes(refs, patch, pixels)...), layers.RefOffsets(refs)...)
	return append(dims,
		layers.Derived("H2", graph.CeilDiv(graph.D("h"), two)),
		layers.Derived("W2", graph.CeilDiv(graph.D("w"), two)),
		layers.Derived("S_x", graph.Product(graph.D("H2"), graph.D("W2"))),
		layers.Derived("S_img", graph.Sum(tokens...)),
		layers.Derived("S", graph.Sum(graph.D("S_txt"), graph.D("S_img"))),
	)
}

// refPositions returns the rotary positions (index, row, column) of the references' tokens for the request's
// method. Offsets in latent cells are rounded up to whole tokens.
func refPositions(refs int) []graph.Positions {
	method := graph.D("ref_method")
	choose := func(offset, index, uxo graph.Expr) graph.Expr {
		return graph.IfGreater(method, graph.Int(RefIndex), uxo, graph.IfGreater(method, graph.Int(RefOffset), index, offset))
	}
	zero, two := graph.Int(0), graph.Int(patch)
	behind := func(tokens, side string, k int) graph.Expr {
		sum := []graph.Expr{graph.Product(two, graph.D(tokens))}
		for i := range k {
			sum = append(sum, layers.RefDim(i, side))
		}
		return graph.CeilDiv(graph.Sum(sum...), two)
	}
	var out []graph.Positions
	for k := range refs {
		down, right := zero, zero
		if k > 0 {
			down, right = graph.CeilDiv(layers.RefDim(k, "down"), two), graph.CeilDiv(layers.RefDim(k, "right"), two)
		}
		out = append(out, graph.Positions{
			Grid: layers.Shape(layers.RefDim(k, "H2"), layers.RefDim(k, "W2")),
			Axes: []int{-1, 0, 1},
			Start: layers.Shape(
				choose(graph.Int(1), graph.Int(int64(k)+1), zero),
				choose(down, zero, behind("H2", "h", k)),
				choose(right, zero, behind("W2", "w", k)),
			),
		})
	}
	return out
}
