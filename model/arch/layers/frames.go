// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import "github.com/distorch/distorch/model/graph"

// stills returns three shapes of a video [B,C,T,h,w]: with frames first [B,T,C,h,w], as a batch of images
// [B·T,C,h,w], and as patches [B·T,tokens,features].
func stills(video []graph.Expr, patch int64) (frames, pictures, tokens []graph.Expr) {
	n, c, t, h, w := video[0], video[1], video[2], video[3], video[4]
	side := func(e graph.Expr) graph.Expr { return graph.CeilDiv(e, graph.Int(patch)) }
	all := graph.Product(n, t)
	return Shape(n, t, c, h, w), Shape(all, c, h, w), Shape(all, graph.Product(side(h), side(w)), graph.Int(c.Value*patch*patch))
}

// FramePatches converts x [B,C,T,h,w] to its n patches [B,n,features], frame by frame and row by row. Features are
// ordered by channel, row and column.
func (b *Builder) FramePatches(name string, patch int64, n graph.Expr, x Val) Val {
	video := b.Graph.Values[x].Shape
	frames, pictures, tokens := stills(video, patch)
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3, 4}}, name+".frames", graph.Compute, frames, x)
	x = b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, name+".patches", graph.Compute, tokens, b.Reshape(name+".stills", pictures, x))
	return b.Reshape(name+".tokens", Shape(video[0], n, tokens[2]), x)
}

// Frames is the inverse of FramePatches, for a result of the shape video.
func (b *Builder) Frames(name string, patch int64, video []graph.Expr, x Val) Val {
	frames, pictures, tokens := stills(video, patch)
	x = b.Node(graph.OpUnpatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, name+".stills", graph.Compute, pictures, b.Reshape(name+".patches", tokens, x))
	return b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3, 4}}, name, graph.Compute, video, b.Reshape(name+".frames", frames, x))
}

// ImagePatches is like FramePatches, for a latent with a single frame, [B,C,1,h,w].
func (b *Builder) ImagePatches(name string, patch int64, n graph.Expr, x Val) Val {
	s := b.Graph.Values[x].Shape
	x = b.Reshape(name+".frame", Shape(s[0], s[1], s[3], s[4]), b.Cast(name+".cast", graph.Compute, x))
	return b.Node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, name+".tokens", graph.Compute, Shape(s[0], n, graph.Int(s[1].Value*patch*patch)), x)
}
