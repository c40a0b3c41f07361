// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"fmt"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

const (
	kernel3    = 3     // kernel size of the camera adapter's convolutions
	unshuffled = 8 * 8 // pixels of a cell, which become channels
)

// embedCamera embeds a camera path as one token per patch of the latent, to be added to the stream (ComfyUI
// comfy/ldm/wan/model.py WanCamAdapter).
func (p parts) embedCamera(b *layers.Builder) layers.Val {
	const adapter = "control_adapter."
	s, pixels := p.path.Shape, p.pixels()
	n, c, t, h, w := s[0], s[1], s[2], p.x.Shape[3], p.x.Shape[4]
	still, tokens, features := graph.Product(n, t), tokensOf(graph.Int(1)), graph.Int(p.Camera*unshuffled)
	node := func(op graph.Op, a graph.Attrs, name string, x layers.Val, shape ...graph.Expr) layers.Val {
		return b.Node(op, a, name, graph.Compute, shape, x)
	}
	x := node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 2, 1, 3, 4}}, "camera.frames", b.Cast("camera.cast", graph.Compute, b.Input(p.path)), n, t, c, s[3], s[4])
	x = node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{pixels, pixels}}, "camera.cells", b.Reshape("camera.stills", layers.Shape(still, c, s[3], s[4]), x), still, graph.Product(h, w), features)
	x = node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 3, 1, 2}}, "camera.channels", b.Reshape("camera.grid", layers.Shape(still, h, w, features), x), still, features, h, w)
	x = node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{patch, patch}}, "camera.patches", x, still, tokens, graph.Int(features.Value*patch*patch))
	x = b.Linear("camera", adapter+"conv", p.Hidden, features.Value*patch*patch, x)

	border := p.border()
	row := b.Reshape("zeros.row", layers.Shape(graph.Int(1), border[0].Shape[0]), b.Cast("zeros.cast", graph.Compute, b.Constant(border[0])))
	zeros := b.Node(graph.OpTake, graph.Attrs{}, "zeros", graph.Compute, layers.Shape(border[1].Shape[0], border[0].Shape[0]), b.Constant(border[1]), row)
	const block = adapter + "residual_blocks.0."
	y := b.Like(graph.OpReLU, graph.Attrs{}, "camera.relu", p.convolved(b, "camera.conv1", block+"conv1", x, zeros))
	x = b.Like(graph.OpAdd, graph.Attrs{}, "camera.sum", p.convolved(b, "camera.conv2", block+"conv2", y, zeros), x)
	x = b.Reshape("control_adapter", layers.Shape(graph.D("B"), graph.Product(graph.D("P"), tokensOf(t)), graph.Int(p.Hidden)), x)
	showCells(b, "control_adapter", x)
	return x
}

// margin is the number of rows and columns of zero padding: one before the image and the others after it. Kernels
// start at each of the first three rows and columns.
const margin = kernel3 + 1

// border returns the constants for the padding: a row of zeros, and an index into it for each channel of each
// frame.
func (p parts) border() []graph.Constant {
	zeros := func(name string, n graph.Expr) graph.Constant {
		return graph.Constant{Name: name, Recipe: graph.Numbers, Shape: layers.Shape(n), Positions: []graph.Positions{{Grid: layers.Shape(n), Axes: []int{-1}}}}
	}
	around := graph.Product(graph.Int(margin), graph.Sum(graph.D("H2"), graph.D("W2"), graph.Int(margin)))
	return []graph.Constant{zeros("border", around), zeros("border.rows", graph.Product(p.path.Shape[0], p.path.Shape[2], graph.Int(p.Hidden)))}
}

// framed pads x [n,D,H2,W2] with zeros.
func (p parts) framed(b *layers.Builder, name string, x, zeros layers.Val) layers.Val {
	s, m, one := b.Graph.Values[x].Shape, graph.Int(margin), graph.Int(1)
	high, wide := graph.Sum(s[2], m), graph.Sum(s[3], m)
	parts := b.Split(zeros, 1, []string{name + ".rows", name + ".columns"}, graph.Product(m, s[3]), graph.Product(m, high))
	rows := b.Split(b.Reshape(name+".rows.all", layers.Shape(s[0], s[1], m, s[3]), parts[0]), 2, []string{name + ".above", name + ".below"}, one, graph.Int(margin-1))
	columns := b.Split(b.Reshape(name+".columns.all", layers.Shape(s[0], s[1], high, m), parts[1]), 3, []string{name + ".left", name + ".right"}, one, graph.Int(margin-1))
	return b.Concat(name+".framed", 3, wide, columns[0], b.Concat(name+".higher", 2, high, rows[0], x, rows[1]), columns[1])
}

// convolved builds a zero-padded 3x3 convolution over the images x [n,H2·W2,D]. For each of nine starting offsets
// the kernels do not overlap, so they can be computed as patches.
func (p parts) convolved(b *layers.Builder, name, weight string, x, zeros layers.Val) layers.Val {
	n, d := b.Graph.Values[x].Shape[0], graph.Int(p.Hidden)
	h, w, h3, w3, side := graph.D("H2"), graph.D("W2"), graph.D("H3"), graph.D("W3"), graph.Int(kernel3)
	high, wide := graph.Product(side, h3), graph.Product(side, w3)
	node := func(op graph.Op, a graph.Attrs, name string, x layers.Val, shape ...graph.Expr) layers.Val {
		return b.Node(op, a, name, graph.Compute, shape, x)
	}
	image := node(graph.OpTranspose, graph.Attrs{Perm: []int{0, 3, 1, 2}}, name+".image", b.Reshape(name+".grid", layers.Shape(n, h, w, d), x), n, d, h, w)
	image = p.framed(b, name, image, zeros)
	// from slices whole elements of x along an axis, starting at first.
	from := func(name string, x layers.Val, axis int, first int64, whole graph.Expr) layers.Val {
		rest := graph.Diff(b.Graph.Values[x].Shape[axis], graph.Sum(graph.Int(first), whole))
		return b.Split(x, axis, []string{name + ".before", name, name + ".behind"}, graph.Int(first), whole, rest)[1]
	}
	var kernels []layers.Val
	for row := range int64(kernel3) {
		rows := from(fmt.Sprintf("%s.%d", name, row), image, 2, row, high)
		for column := range int64(kernel3) {
			at := fmt.Sprintf("%s.%d.%d", name, row, column)
			kernels = append(kernels, node(graph.OpPatchify, graph.Attrs{Patch: [2]int64{kernel3, kernel3}}, at+".kernels", from(at, rows, 3, column, wide), n, graph.Product(h3, w3), graph.Int(kernel3*kernel3*p.Hidden)))
		}
	}
	out := b.Linear(name, weight, p.Hidden, kernel3*kernel3*p.Hidden, b.Concat(name+".kernels", 0, graph.Product(graph.Int(kernel3*kernel3), n), kernels...))
	out = b.Reshape(name+".places", layers.Shape(side, side, n, h3, w3, d), out)
	out = node(graph.OpTranspose, graph.Attrs{Perm: []int{2, 3, 0, 4, 1, 5}}, name+".woven", out, n, h3, side, w3, side, d)
	out = b.Reshape(name+".whole", layers.Shape(n, high, wide, d), out)
	out = b.Split(out, 1, []string{name + ".high", name + ".low"}, h, graph.Diff(high, h))[0]
	out = b.Split(out, 2, []string{name + ".wide", name + ".far"}, w, graph.Diff(wide, w))[0]
	return b.Reshape(name+".tokens", b.Graph.Values[x].Shape, out)
}
