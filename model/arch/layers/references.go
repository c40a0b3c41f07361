// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import (
	"fmt"

	"github.com/distorch/distorch/model/graph"
)

// maxRefCells bounds a side of a reference latent.
const maxRefCells = 512

// RefDim returns a dimension of reference latent k. h and w count its cells, and H2 and W2 its rows and columns of
// tokens.
func RefDim(k int, name string) graph.Expr { return graph.D(fmt.Sprintf("ref%d_%s", k, name)) }

// RefTokens returns the number of tokens of reference k.
func RefTokens(k int) graph.Expr { return graph.Product(RefDim(k, "H2"), RefDim(k, "W2")) }

// RefSizes declares the dimensions of n optional reference latents. pixels is the side of a cell, and patch is the
// side of a patch in cells.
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

// RefCells declares the dimensions of n reference latents in which each cell is a token, and returns each one's
// number of tokens.
func RefCells(n int, pixels int64) (dims []graph.Dim, tokens []graph.Expr) {
	const maximum = 256 // cells per side
	for k := range n {
		side := func(name, word string) graph.Dim {
			return graph.Dim{Name: fmt.Sprintf("ref%d_%s", k, name), Max: maximum, Request: fmt.Sprintf("ref%d_%s", k, word), Unit: pixels}
		}
		dims = append(dims, side("h", "height"), side("w", "width"))
		tokens = append(tokens, RefCellsOf(k))
	}
	return dims, tokens
}

// RefCellsOf returns the number of cells of reference k.
func RefCellsOf(k int) graph.Expr { return graph.Product(RefDim(k, "h"), RefDim(k, "w")) }

// RefOffsets declares the positions of n reference latents on one canvas. Each is placed to the right of all
// earlier ones, or below them if that keeps the canvas smaller. For k ≥ 1, ref<k>_down and ref<k>_right are its
// offset in cells, and reach<k>_h and reach<k>_w are the extent of the earlier ones (ComfyUI
// comfy/ldm/flux/model.py).
func RefOffsets(n int) (dims []graph.Dim) {
	for k := 1; k < n; k++ {
		name := func(format string) string { return fmt.Sprintf(format, k) }
		before := func(format string) graph.Expr { return graph.D(fmt.Sprintf(format, k-1)) }
		reachH, reachW := RefDim(0, "h"), RefDim(0, "w") // the first reference is at offset 0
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

// AnyRefs declares the dimension refs. It is 1 if a request has reference tokens, which S_ref counts, and
// otherwise 0.
func AnyRefs() graph.Dim {
	one := graph.IfGreater(graph.D("S_ref"), graph.Int(0), graph.Int(1), graph.Int(0))
	return graph.Dim{Name: "refs", Derived: &one}
}

// RefLevels returns the number of noise levels for references: one per request if there are any.
func RefLevels() graph.Expr { return graph.Product(graph.D("B"), graph.D("refs")) }

// Levels returns the number of all noise levels. Those of the references follow those of the requests.
func Levels() graph.Expr { return graph.Sum(graph.D("B"), RefLevels()) }

// LevelConstants returns two constants with one number per noise level: the index of its request, and the factor on that
// request's level. The factor is 1 for requests, and kept for references.
func LevelConstants(kept graph.Expr) (requests, left graph.Constant) {
	level := func(name string, axis int, of, ofRefs graph.Expr) graph.Constant {
		stretch := func(n, start graph.Expr) graph.Positions {
			return graph.Positions{Grid: Shape(n), Axes: []int{axis}, Start: Shape(start)}
		}
		return graph.Constant{Name: name, Recipe: graph.Numbers, Shape: Shape(Levels()), Positions: []graph.Positions{stretch(graph.D("B"), of), stretch(RefLevels(), ofRefs)}}
	}
	return level("request", 0, graph.Int(0), graph.Int(0)), level("kept", -1, graph.Int(1), kept)
}

// ExpandLevels expands the noise levels v [B] to all Levels, with the constants from LevelConstants.
func (b *Builder) ExpandLevels(v, requests, left Val) Val {
	all := b.Node(graph.OpTake, graph.Attrs{}, "levels.all", graph.F32, Shape(Levels()), requests, v)
	return b.Like(graph.OpMul, graph.Attrs{}, "levels", all, left)
}

// SplitRefs splits x [B,S,D] into its first own tokens and the reference tokens [RefLevels,S_ref,D], which are
// modulated separately. The second part is empty if there are no references.
func (b *Builder) SplitRefs(name string, own graph.Expr, x Val) []Val {
	parts := b.Split(x, 1, []string{name + ".x", name + ".ref"}, own, graph.D("S_ref"))
	width := b.Graph.Values[x].Shape[2]
	return []Val{parts[0], b.Reshape(name+".refs", Shape(RefLevels(), graph.D("S_ref"), width), parts[1])}
}

// JoinRefs is the inverse of SplitRefs. tokens is the total number of tokens.
func (b *Builder) JoinRefs(name string, tokens graph.Expr, parts []Val) Val {
	width := b.Graph.Values[parts[0]].Shape[2]
	return b.Concat(name, 1, tokens, parts[0], b.Reshape(name+".ref", Shape(graph.D("B"), graph.D("S_ref"), width), parts[1]))
}
