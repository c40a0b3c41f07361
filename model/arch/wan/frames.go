// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// maxBehind is the maximum number of subject images that are appended to a video's frames.
const maxBehind = 16

// appended reports whether a request may append frames to the video's.
func (f Model) appended() bool {
	return f.Concat == 0 && f.Camera == 0 && f.Control == 0 && !f.framewise() && !f.Causal
}

// whole reports whether latents must consist of whole patches, because their accompanying inputs are not padded.
func (f Model) whole() bool { return f.Reference > 0 || f.Camera > 0 || f.Control > 0 }

// sides returns the height and width of a latent, in cells.
func (f Model) sides() (h, w graph.Expr) {
	if f.whole() {
		return graph.Product(graph.Int(patch), graph.D("H2")), graph.Product(graph.Int(patch), graph.D("W2"))
	}
	return graph.D("h"), graph.D("w")
}

// frames counts the stream's frames: a reference, the video and the appended frames.
func (f Model) frames() graph.Expr {
	if f.Reference > 0 || f.appended() {
		return graph.D("F")
	}
	return graph.D("T")
}

func (f Model) dims() []graph.Dim {
	longest := int64(256)
	if f.Camera > 0 {
		longest = 128 // the camera's kernels are nine times as large as the stream
	}
	dims := []graph.Dim{
		layers.Batch(), layers.TextTokens(),
		{Name: "T", Min: 1, Max: longest, Request: "frames", Unit: frames},
	}
	const sides = 512 // cells
	if f.whole() {
		dims = append(dims,
			graph.Dim{Name: "H2", Min: 1, Max: sides / patch, Request: "height", Unit: patch * f.pixels()},
			graph.Dim{Name: "W2", Min: 1, Max: sides / patch, Request: "width", Unit: patch * f.pixels()},
		)
	} else {
		dims = append(dims,
			graph.Dim{Name: "h", Min: patch, Max: sides, Request: "height", Unit: f.pixels()},
			graph.Dim{Name: "w", Min: patch, Max: sides, Request: "width", Unit: f.pixels()},
			layers.Derived("H2", graph.CeilDiv(graph.D("h"), graph.Int(patch))),
			layers.Derived("W2", graph.CeilDiv(graph.D("w"), graph.Int(patch))),
		)
	}
	all := []graph.Expr{graph.D("T")}
	if f.Reference > 0 {
		dims, all = append(dims, graph.Dim{Name: "R", Max: 1, Request: "reference_latent", Unit: 1}), append(all, graph.D("R"))
	}
	if f.appended() {
		dims, all = append(dims, graph.Dim{Name: "E", Max: maxBehind, Request: "subjects", Unit: 1}), append(all, graph.D("E"))
	}
	if len(all) > 1 {
		dims = append(dims, layers.Derived("F", graph.Sum(all...)))
	}
	if f.Camera > 0 {
		dims = append(dims, graph.Dim{Name: "P", Max: 1, Request: "camera_conditions", Unit: 1}, layers.Derived("H3", graph.CeilDiv(graph.D("H2"), graph.Int(kernel3))), layers.Derived("W3", graph.CeilDiv(graph.D("W2"), graph.Int(kernel3))))
	}
	if f.Control > 0 {
		dims = append(dims, graph.Dim{Name: "N", Min: 1, Max: maxControls, Request: "controls", Unit: 1})
	}
	if f.Causal {
		dims[0].Max = 1 // a cache belongs to one video
		dims = append(dims, causalDims()...)
	}
	return append(dims, layers.Derived("S", graph.Product(f.frames(), graph.D("H2"), graph.D("W2"))))
}

// tokensOf counts the tokens in the given number of frames.
func tokensOf(frames graph.Expr) graph.Expr {
	return graph.Product(frames, graph.D("H2"), graph.D("W2"))
}

// withReference prepends a reference to the stream, with the timestep of the first frame.
func (p parts) withReference(b *layers.Builder, stream, timestep layers.Val) (withOne, times layers.Val) {
	n, r, tokens := graph.D("B"), graph.D("R"), tokensOf(graph.Int(1))
	patches := b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "reference.patches", graph.Compute,
		layers.Shape(p.reference.Shape[0], tokens, graph.Int(p.Reference*patch*patch)), b.Cast("reference.cast", graph.Compute, b.Input(p.reference)))
	one := b.Linear("reference", "ref_conv", p.Hidden, p.Reference*patch*patch, patches)
	one = b.Reshape("reference.tokens", layers.Shape(n, tokensOf(r), graph.Int(p.Hidden)), one)
	stream = b.Concat("stream.referred", 1, graph.D("S"), one, stream)
	if p.framewise() {
		first := b.Split(timestep, 1, []string{"timestep.reference", "timestep.rest"}, r, graph.Diff(graph.D("T"), r))
		timestep = b.Concat("timestep.all", 1, p.frames(), first[0], timestep)
	}
	return stream, timestep
}

// ofVideo returns the video's rows of out [B,S,…].
func (p parts) ofVideo(b *layers.Builder, out layers.Val) layers.Val {
	var names []string
	var extents []graph.Expr
	add := func(name string, frames graph.Expr) {
		names, extents = append(names, "out."+name), append(extents, tokensOf(frames))
	}
	if p.Reference > 0 {
		add("reference", graph.D("R"))
	}
	at := len(names)
	add("video", graph.D("T"))
	if p.appended() {
		add("behind", graph.D("E"))
	}
	if len(names) == 1 {
		return out
	}
	return b.Split(out, 1, names, extents...)[at]
}
