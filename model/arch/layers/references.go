// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import (
	"fmt"

	"github.com/distorch/distorch/model/graph"
)

// maxRefCells bounds a side of a reference latent.
const maxRefCells = 512

// RefDim is a dimension of reference latent k: h and w are its cells, H2 and W2
// its rows and columns of tokens.
func RefDim(k int, name string) graph.Expr { return graph.D(fmt.Sprintf("ref%d_%s", k, name)) }

// RefTokens is the number of tokens of reference k.
func RefTokens(k int) graph.Expr { return graph.Product(RefDim(k, "H2"), RefDim(k, "W2")) }

// RefSizes are the dimensions of n reference latents, each of which may be left
// out, in cells of so many pixels and patches of so many cells.
func RefSizes(n int, patch, pixels int64) (dims []graph.Dim) {
	for k := range n {
		ref := func(name string) string { return fmt.Sprintf("ref%d_%s", k, name) }
		high, wide := graph.CeilDiv(RefDim(k, "h"), graph.Int(patch)), graph.CeilDiv(RefDim(k, "w"), graph.Int(patch))
		dims = append(dims,
			graph.Dim{Name: ref("h"), Max: maxRefCells, Request: ref("height"), Unit: pixels},
			graph.Dim{Name: ref("w"), Max: maxRefCells, Request: ref("width"), Unit: pixels},
			graph.Dim{Name: ref("H2"), Derived: &high},
			graph.Dim{Name: ref("W2"), Derived: &wide},
		)
	}
	return dims
}

// RefCells are the dimensions of n reference latents of which each cell is a token, and
// how many tokens each has.
func RefCells(n int, pixels int64) (dims []graph.Dim, tokens []graph.Expr) {
	const most = 256 // cells of a side
	for k := range n {
		side := func(name, word string) graph.Dim {
			return graph.Dim{Name: fmt.Sprintf("ref%d_%s", k, name), Max: most, Request: fmt.Sprintf("ref%d_%s", k, word), Unit: pixels}
		}
		dims = append(dims, side("h", "height"), side("w", "width"))
		tokens = append(tokens, RefCellsOf(k))
	}
	return dims, tokens
}

// RefCellsOf is the number of cells of reference k.
func RefCellsOf(k int) graph.Expr { return graph.Product(RefDim(k, "h"), RefDim(k, "w")) }

// RefOffsets are where n reference latents begin that lie on one canvas: each
// stands beside all before it, or below if that keeps the whole lower.
// ref<k>_down and ref<k>_right are that place of all but the first, in cells, and
// reach<k>_h, reach<k>_w how far those before it go (ComfyUI
// comfy/ldm/flux/model.py).
func RefOffsets(n int) (dims []graph.Dim) {
	for k := 1; k < n; k++ {
		name := func(format string) string { return fmt.Sprintf(format, k) }
		before := func(format string) graph.Expr { return graph.D(fmt.Sprintf(format, k-1)) }
		reachH, reachW := RefDim(0, "h"), RefDim(0, "w") // of the first, which begins at 0
		if k > 1 {
			reachH = graph.Max(before("reach%d_h"), graph.Sum(before("ref%d_down"), RefDim(k-1, "h")))
			reachW = graph.Max(before("reach%d_w"), graph.Sum(before("ref%d_right"), RefDim(k-1, "w")))
		}
		dims = append(dims, Derived(name("reach%d_h"), reachH), Derived(name("reach%d_w"), reachW))
		h, w := graph.D(name("reach%d_h")), graph.D(name("reach%d_w"))
		high, wide := graph.Sum(RefDim(k, "h"), h), graph.Sum(RefDim(k, "w"), w)
		dims = append(dims,
			Derived(name("ref%d_down"), graph.IfGreater(high, wide, graph.Int(0), h)),
			Derived(name("ref%d_right"), graph.IfGreater(high, wide, w, graph.Int(0))),
		)
	}
	return dims
}

// AnyRefs is the dimension refs: 1 where a request has reference tokens, which S_ref
// counts.
func AnyRefs() graph.Dim {
	one := graph.IfGreater(graph.D("S_ref"), graph.Int(0), graph.Int(1), graph.Int(0))
	return graph.Dim{Name: "refs", Derived: &one}
}

// RefLevels counts the noise levels that references take: one for each request that
// has any.
func RefLevels() graph.Expr { return graph.Product(graph.D("B"), graph.D("refs")) }

// Levels counts those of the requests and, behind them, of their references.
func Levels() graph.Expr { return graph.Sum(graph.D("B"), RefLevels()) }

// OfLevels are two constants of Levels numbers: the request of each, and what is
// left of its noise level, kept times as much for references.
func OfLevels(kept graph.Expr) (requests, left graph.Constant) {
	level := func(name string, axis int, of, ofRefs graph.Expr) graph.Constant {
		stretch := func(n, start graph.Expr) graph.Positions {
			return graph.Positions{Grid: Shape(n), Axes: []int{axis}, Start: Shape(start)}
		}
		return graph.Constant{Name: name, Recipe: graph.Numbers, Shape: Shape(Levels()), Positions: []graph.Positions{stretch(graph.D("B"), of), stretch(RefLevels(), ofRefs)}}
	}
	return level("request", 0, graph.Int(0), graph.Int(0)), level("kept", -1, graph.Int(1), kept)
}

// LevelsOf are the Levels of noise levels v [B], by the constants of OfLevels.
func (b *Builder) LevelsOf(v, requests, left Val) Val {
	all := b.Node(graph.OpTake, graph.Attrs{}, "levels.all", graph.F32, Shape(Levels()), requests, v)
	return b.Like(graph.OpMul, graph.Attrs{}, "levels", all, left)
}

// Apart cuts x [B,S,D] into its first tokens, own of them, and those of references,
// [RefLevels,S_ref,D], which are modulated on their own. It is empty where there are
// none.
func (b *Builder) Apart(name string, own graph.Expr, x Val) []Val {
	parts := b.Split(x, 1, []string{name + ".x", name + ".ref"}, own, graph.D("S_ref"))
	width := b.Graph.Values[x].Shape[2]
	return []Val{parts[0], b.Reshape(name+".refs", Shape(RefLevels(), graph.D("S_ref"), width), parts[1])}
}

// Together is the inverse of Apart, for so many tokens in all.
func (b *Builder) Together(name string, tokens graph.Expr, parts []Val) Val {
	width := b.Graph.Values[parts[0]].Shape[2]
	return b.Concat(name, 1, tokens, parts[0], b.Reshape(name+".ref", Shape(graph.D("B"), graph.D("S_ref"), width), parts[1]))
}
