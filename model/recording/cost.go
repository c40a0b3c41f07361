// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"encoding/json"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// work is the estimated work of operations, in FLOPs and moved bytes.
type work struct{ linear, attention, moved float64 }

func (w *work) add(o work) {
	w.linear, w.attention, w.moved = w.linear+o.linear, w.attention+o.attention, w.moved+o.moved
}

func (w work) cost() graph.Cost {
	bounded := func(x float64) int64 { return int64(min(x, maxFLOPs)) }
	return graph.Cost{LinearFLOPs: bounded(w.linear), AttentionFLOPs: bounded(w.attention), MovedBytes: bounded(w.moved)}
}

// work estimates one operation. Operations other than products cost their memory traffic.
func (g *Graph) work(n int) work {
	o := &g.ops[n]
	c := &g.calls[o.call]
	if c.isView() {
		return work{}
	}
	in := make([]*layout, len(o.in))
	for i, v := range o.in {
		in[i] = g.values[v].layout
	}
	name, _, _ := strings.Cut(c.Op, ".")
	if len(in) >= 2 && len(c.Results) > 0 {
		if w, ok := productWork(strings.TrimSuffix(name, "_"), c, in); ok {
			return w
		}
	}
	written := 0.0
	for i := range c.Results {
		written += float64(c.Results[i].layout.bytes())
	}
	switch name {
	case "embedding", "index", "index_select", "gather": // they read only the rows that they return
		return work{moved: 2 * written}
	}
	read := 0.0
	for _, l := range in {
		read += float64(min(l.bytes(), l.end))
	}
	return work{moved: read + written}
}

func (c *call) isConvolution() bool { return strings.HasPrefix(c.Op, "conv") }

// ProductDTypes returns the dtypes of the graph's matrix products, convolutions and attentions.
func (g *Graph) ProductDTypes() map[tensor.DType]bool {
	found := map[tensor.DType]bool{}
	for n := range g.ops {
		if w := g.work(n); w.linear+w.attention > 0 {
			found[weightDTypes[g.calls[g.ops[n].call].Results[0].layout.dtype]] = true
		}
	}
	return found
}

// productWork estimates a matrix product, convolution or attention with at least two tensor arguments.
func productWork(name string, c *call, in []*layout) (w work, ok bool) {
	out := &c.Results[0].layout
	perElement := func(l *layout, depth int64) float64 { return 2 * float64(l.elements) * float64(depth) }
	kernel := func() int64 { return in[1].elements / max(in[1].size(max(len(in[1].shape)-1, 0)), 1) }
	switch name {
	case "linear", "matmul", "mm", "bmm":
		w.linear = perElement(out, in[0].size(0))
		if out.elements < graph.FewRows*out.size(0) {
			w.moved = float64(in[1].bytes())
		}
	case "addmm", "baddbmm":
		w.linear = perElement(out, in[1].size(0))
	case "conv1d", "conv2d", "conv3d", "convolution":
		w.linear = perElement(out, kernel())
	case "conv_transpose1d", "conv_transpose2d", "conv_transpose3d":
		w.linear = perElement(in[0], kernel())
	case "einsum":
		w.linear = max(einsumFLOPs(c, in), perElement(out, 1))
	case "scaled_dot_product_attention":
		w.attention = perElement(in[0], in[1].size(1)) + perElement(out, in[1].size(1))
	default:
		return w, false
	}
	return w, true
}

// einsumFLOPs returns twice the product of the sizes of all subscripts. It returns 0 if the
// equation does not match the operands.
func einsumFLOPs(c *call, in []*layout) float64 {
	var equation string
	if len(c.Args) == 0 || len(c.Args[0]) > maxNameBytes || json.Unmarshal(c.Args[0], &equation) != nil {
		return 0
	}
	equation, _, _ = strings.Cut(strings.ReplaceAll(equation, " ", ""), "->")
	terms := strings.Split(equation, ",")
	if len(terms) != len(in) {
		return 0
	}
	var sizes [256]int64 // by letter; the dimensions of an ellipsis are numbered from its end
	for i, term := range terms {
		before, after, _ := strings.Cut(term, "...")
		hidden := len(in[i].shape) - len(before) - len(after)
		if hidden < 0 {
			return 0
		}
		letters := []byte(before)
		for k := range hidden {
			letters = append(letters, byte(hidden-k))
		}
		for k, letter := range append(letters, after...) {
			sizes[letter] = max(sizes[letter], in[i].shape[k])
		}
	}
	flops := 2.0
	for _, n := range sizes {
		flops *= float64(max(n, 1))
	}
	return flops
}
