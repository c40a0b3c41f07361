// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package taehv

import (
	"slices"
	"strconv"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// A level is a run of memory blocks, followed by an upsampling, a temporal expansion and a convolution.
// Files number the layers consecutively.
const (
	levels         = 3
	blocksPerLevel = 3
	layersPerLevel = blocksPerLevel + 3
	firstBlock     = 3
)

// Build returns the graph that decodes one chunk: x [1,Channels,T,h,w] → packed pixels [4·T,height,width].
// Values inside it are channels-last frames.
func (m *Model) Build(arch.Options) *graph.Model {
	latent := m.latent()
	g := &graph.Model{
		Arch: Name,
		Dims: []graph.Dim{
			{Name: "T", Min: 1, Max: 256, Request: "frames", Unit: latent.Frames},
			{Name: "h", Min: 1, Max: 512, Request: "height", Unit: latent.Pixels},
			{Name: "w", Min: 1, Max: 512, Request: "width", Unit: latent.Pixels},
			layers.CacheCount(),
			// No shape uses these, but clients add them to every workload.
			{Name: "B", Max: 1, Request: "batch", Unit: 1, Choice: true},
			{Name: "S_txt", Max: 8192, Request: "text_tokens", Unit: 1, Choice: true},
		},
		Output: layers.ModelInput("out", frames(latent.Frames, latent.Pixels, 1)[:3]...),
		Runs:   make([]graph.Run, levels),
	}
	m.addHead(g)
	layers.AddHeader(g)
	for level := range levels {
		m.addBlock(&g.Runs[level], level)
		b := &layers.Builder{}
		x := m.addExpansion(b, level)
		if level+1 < levels {
			b.Output(x)
			g.Runs[level+1].Entry = &b.Graph
			continue
		}
		x = conv(b, "colours", "decoder.22", frames(latent.Frames, 1<<levels, 3*m.Patch*m.Patch), relu(b, x))
		b.Output(b.Node(graph.OpPackRGB, graph.Attrs{}, g.Output.Name, graph.F32, g.Output.Shape, x))
		g.Tail = b.Graph
	}
	return layers.Finish(g)
}

// frames returns the shape [time·T, space·h, space·w, channels].
func frames(time, space, channels int64) (shape []graph.Expr) {
	factor := time
	for _, dim := range []string{"T", "h", "w"} {
		shape, factor = append(shape, graph.Product(graph.Int(factor), graph.D(dim))), space
	}
	return append(shape, graph.Int(channels))
}

// shapeAt returns the shape of a level's frames. Each level doubles the sides, and all but the first also
// double the number of frames.
func (m *Model) shapeAt(level int) []graph.Expr {
	return frames(1<<max(level-1, 0), 1<<level, m.Widths[level])
}

func withExtent(shape []graph.Expr, axis int, extent graph.Expr) []graph.Expr {
	shape = slices.Clone(shape)
	shape[axis] = extent
	return shape
}

func relu(b *layers.Builder, x layers.Val) layers.Val {
	return b.Like(graph.OpReLU, graph.Attrs{}, b.Graph.Values[x].Name+".relu", x)
}

// conv adds a 3x3 convolution with the output shape to. It has a bias unless b.Unbiased is set.
func conv(b *layers.Builder, name, layer string, to []graph.Expr, x layers.Val) layers.Val {
	g := &b.Graph
	n, c := to[3].Value, g.Values[x].Shape[3].Value
	y := b.Linear(name, layer, n, c, x)
	node := &g.Nodes[len(g.Nodes)-1]
	node.Op, g.Values[y].Shape, g.Weights[node.Weights[0]].Shape = graph.OpConv3x3, to, tensor.Shape{n, c, 3, 3}
	return y
}

func (m *Model) addHead(g *graph.Model) {
	b, one, channels := &layers.Builder{}, graph.Int(1), graph.Int(m.Channels)
	g.Inputs = []graph.Value{layers.ModelInput("x", one, channels, graph.D("T"), graph.D("h"), graph.D("w"))}
	x := b.Reshape("planes", g.Inputs[0].Shape[1:], b.Input(g.Inputs[0]))
	x = b.Node(graph.OpTranspose, graph.Attrs{Perm: []int{1, 2, 3, 0}}, "latent", graph.F32, frames(1, 1, m.Channels), x)
	applyPerChannel := func(op graph.Op, name string, values []float64) {
		c := graph.Constant{Name: name, Recipe: graph.Literal, Shape: layers.Shape(channels)}
		for _, v := range values {
			c.Values = append(c.Values, float32(v))
		}
		g.Constants = append(g.Constants, c)
		x = b.Like(op, graph.Attrs{}, name+".applied", x, b.Reshape(name+".row", layers.Shape(one, one, one, channels), b.Constant(c)))
	}
	if latent := m.latent(); m.Denormalise {
		applyPerChannel(graph.OpMul, "deviations", latent.Deviations)
		applyPerChannel(graph.OpAdd, "means", latent.Means)
	}
	const limit = 3.0 // of the soft clamp, limit·tanh(x/limit)
	x = b.Like(graph.OpTanh, graph.Attrs{}, "tanh", b.Like(graph.OpScale, graph.Attrs{Factor: 1 / limit}, "scaled", x))
	x = b.Cast("input", graph.Compute, b.Like(graph.OpScale, graph.Attrs{Factor: limit}, "clamped", x))
	b.Output(relu(b, conv(b, "features", "decoder.1", m.shapeAt(0), x)))
	g.Head = b.Graph
}

// addBlock defines a level's memory block: a residual block that sees each frame beside its predecessor.
// The cache holds the last frame of the previous chunk.
func (m *Model) addBlock(r *graph.Run, level int) {
	b, shape, one := &layers.Builder{}, m.shapeAt(level), graph.Int(1)
	r.Name, r.Count, r.State = "level"+strconv.Itoa(level), blocksPerLevel, []graph.Value{layers.Inner("stream", shape...)}
	r.Caches = []graph.Cache{{Name: "memory", First: graph.Int(0), Last: one, Chunk: shape[0], Zeroed: true}}
	x := b.Input(r.State[0])
	past := b.Input(layers.Inner(r.Caches[0].PastName(), withExtent(shape, 0, one)...))
	all := b.Concat(r.Caches[0].AllName(), 0, graph.Sum(one, shape[0]), past, x)
	previous := b.Split(all, 0, []string{"previous", "last"}, shape[0], one)[0]
	y := b.Concat("pairs", 3, graph.Int(2*m.Widths[level]), x, previous)
	for _, layer := range []string{"conv.0", "conv.2", "conv.4"} {
		y = conv(b, layer, "decoder.{i+"+strconv.Itoa(firstBlock+level*layersPerLevel)+"}."+layer, shape, y)
		if layer == "conv.4" {
			y = b.Like(graph.OpAdd, graph.Attrs{}, "sum", x, y)
		}
		y = relu(b, y)
	}
	b.Output(y, all)
	r.Block = b.Graph
}

// addExpansion converts a level's frames into the next level's. TAEHV upsamples before its 1x1 convolution.
// The two commute, so the graph upsamples afterwards, which saves three quarters of that product.
func (m *Model) addExpansion(b *layers.Builder, level int) layers.Val {
	from, to, width := m.shapeAt(level), m.shapeAt(level+1), m.Widths[level]
	layer, growth := firstBlock+level*layersPerLevel+blocksPerLevel+1, int64(min(level+1, 2))
	b.Unbiased = true
	x := b.Linear("grown", "decoder."+strconv.Itoa(layer)+".conv", growth*width, width, b.Input(layers.Inner("stream", from...)))
	if growth == 2 { // Each half of the channels becomes a frame. One reshape would copy, but these two are views.
		x = b.Concat("stacked", 1, to[1], b.Split(x, 3, []string{"even", "odd"}, from[3], from[3])...)
		x = b.Reshape("rows", withExtent(from[1:], 0, graph.Product(to[0], from[1])), x)
		x = b.Reshape("frames", withExtent(from, 0, to[0]), x)
	}
	x = conv(b, "expanded", "decoder."+strconv.Itoa(layer+1), to, x)
	b.Unbiased = false
	return x
}
