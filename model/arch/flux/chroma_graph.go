// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// ChromaModel holds the hyper-parameters of a Chroma transformer (ComfyUI comfy/ldm/chroma, diffusers
// transformer_chroma.py). It has FLUX.1's blocks. One small network computes all their modulations, each as a row
// from the noise level, the guidance and the row's index.
//
// Its inputs are FLUX.1's, without y.
type ChromaModel struct {
	Channels int64   `json:"channels"`        // of the latent
	Hidden   int64   `json:"hidden"`          // D
	Heads    int64   `json:"heads"`           //
	MLP      int64   `json:"mlp"`             // width of the feed-forward layers
	Context  int64   `json:"context"`         // width of the text features
	Inner    int64   `json:"guidance_hidden"` // width of the modulation network
	Layers   int64   `json:"guidance_layers"` // layers of the modulation network
	Double   int64   `json:"double_blocks"`   //
	Single   int64   `json:"single_blocks"`   //
	Axes     []int64 `json:"axes_dim"`        // RoPE dimensions of index, row, column; they add up to the head size
}

const (
	// modulations is the number of rows that the network computes, however many the blocks use. Their order is:
	// single blocks, double blocks for the image, double blocks for the text, and two for final_layer.
	modulations = 344
	ofDouble    = 6 // rows of a stream in a double block
	ofSingle    = 3
	ofLast      = 2
	numberWide  = 16 // width of the embeddings of noise level and guidance
	rowWide     = 32 // width of the embedding of a row's index
	normEps     = 1e-6
)

// Arch returns "chroma".
func (f ChromaModel) Arch() string { return chromaName }

// flux returns the FLUX.1 model with the same blocks.
func (f ChromaModel) flux() Model {
	return Model{Channels: f.Channels, Hidden: f.Hidden, Heads: f.Heads, MLP: f.MLP, Context: f.Context, Double: f.Double, Single: f.Single, Axes: f.Axes}
}

// used returns the number of modulation rows that the blocks use.
func (f ChromaModel) used() int64 { return 2*ofDouble*f.Double + ofSingle*f.Single + ofLast }

// chroma extends FLUX.1's parts with Chroma's values.
type chroma struct {
	parts
	f ChromaModel
	// The modulations of all double blocks, all single blocks and final_layer. Each block uses the first rows and
	// rotates them to the end.
	double, single, last graph.Value

	ofNumbers, ofRows, row, rows, requests graph.Constant
}

func (f ChromaModel) parts() chroma {
	mods := func(name string, n int64) graph.Value {
		return graph.Value{Name: name, Shape: layers.Shape(graph.D("B"), graph.Int(n*f.Hidden)), Kind: graph.Compute}
	}
	numbers := func(name string, axis int, grid ...graph.Expr) graph.Constant {
		return graph.Constant{Name: name, Recipe: graph.Numbers, Shape: layers.Shape(graph.Product(grid...)), Positions: []graph.Positions{{Grid: grid, Axes: []int{axis}}}}
	}
	n := graph.Int(modulations)
	c := chroma{
		parts: f.flux().shared(), f: f, double: mods("mod_double", 2*ofDouble*f.Double), single: mods("mod_single", ofSingle*f.Single), last: mods("mod_last", ofLast),
		ofNumbers: layers.FrequenciesOf("numbers.freqs", numberWide/2), ofRows: layers.FrequenciesOf("rows.freqs", rowWide/2),
		row: numbers("row", 0, n), rows: numbers("rows", 1, graph.D("B"), n), requests: numbers("requests", 0, graph.D("B"), n),
	}
	c.fused = true
	return c
}

// Build returns the model's computation graph.
func (f ChromaModel) Build(arch.Options) *graph.Model {
	c := f.parts()
	return layers.Finish(&graph.Model{
		Arch:      chromaName,
		Dims:      dims(c.references()),
		Inputs:    append(append([]graph.Value{c.x, c.timestep, c.context, c.guidance}, c.refs...), c.given),
		Output:    graph.Value{Name: "out", Shape: c.x.Shape, Kind: graph.F32},
		Constants: []graph.Constant{c.cos, c.sin, c.ofNumbers, c.ofRows, c.row, c.rows, c.requests},
		Travel:    []graph.Value{c.last, c.mask},
		Head:      c.head(),
		Runs: []graph.Run{
			{Name: "double_blocks", Count: f.Double, Block: c.doubleBlock(), State: []graph.Value{c.img, c.txt, c.double, c.single}},
			{Name: "single_blocks", Count: f.Single, Entry: c.join(), Block: c.singleBlock(), State: []graph.Value{c.joint, c.single}},
		},
		Tail: c.tail(),
	})
}

func (c chroma) head() graph.Graph {
	b := &layers.Builder{}
	x, timestep, context, guidance := b.Input(c.x), b.Input(c.timestep), b.Input(c.context), b.Input(c.guidance)
	img := b.Linear("img", "img_in", c.Hidden, c.Channels*patch*patch, c.tokens(b, x))
	txt := b.Linear("txt", "txt_in", c.Hidden, c.Context, b.Cast("context.cast", graph.Compute, context))
	mods := c.modulations(b, timestep, guidance)
	b.Output(img, txt, mods[0], mods[1], mods[2], b.Cast("mask", graph.Compute, b.Input(c.given)))
	return b.Graph
}

// modulations computes the modulations of the double blocks, the single blocks and final_layer.
func (c chroma) modulations(b *layers.Builder, timestep, guidance layers.Val) []layers.Val {
	batch, n, d, inner := graph.D("B"), graph.Int(modulations), graph.Int(c.Hidden), c.f.Inner
	ofNumbers := b.Constant(c.ofNumbers)
	numbers := b.Concat("numbers", 1, graph.Int(2*numberWide),
		b.Sinusoid("time_embedding", timeScale, timestep, ofNumbers),
		b.Sinusoid("guidance_embedding", timeScale, b.Cast("guidance.cast", graph.Compute, guidance), ofNumbers))
	rows := b.Sinusoid("row_embedding", timeScale, b.Constant(c.row), b.Constant(c.ofRows))
	repeat := func(name string, which graph.Constant, x layers.Val, wide int64) layers.Val {
		return b.Node(graph.OpTake, graph.Attrs{}, name, graph.Compute, layers.Shape(graph.Product(batch, n), graph.Int(wide)), b.Constant(which), x)
	}
	in := b.Concat("approximator.in", 1, graph.Int(2*numberWide+rowWide), repeat("numbers.all", c.requests, numbers, 2*numberWide), repeat("rows.all", c.rows, rows, rowWide))
	v := b.Linear("approximator", approximate+"in_proj", inner, 2*numberWide+rowWide, in)
	for i := range c.f.Layers {
		name, layer := fmt.Sprintf("approximator.%d", i), fmt.Sprintf("%slayers.%d.", approximate, i)
		h := b.RMSNorm(name+".norm", fmt.Sprintf("%snorms.%d.scale", approximate, i), normEps, inner, v)
		h = b.Like(graph.OpSiLU, graph.Attrs{}, name+".silu", b.Linear(name+".in", layer+"in_layer", inner, inner, h))
		v = b.Like(graph.OpAdd, graph.Attrs{}, name, v, b.Linear(name+".out", layer+"out_layer", inner, inner, h))
	}
	all := b.Reshape("modulations", layers.Shape(batch, n, d), b.Linear("modulations.flat", approximate+"out_proj", c.Hidden, inner, v))
	b.Tap("modulations", graph.TapAsIs, all)
	double := ofDouble * c.f.Double
	cut := b.Split(all, 1, []string{"mod.single", "mod.img", "mod.txt", "mod.unused", "mod_last.rows"},
		graph.Int(ofSingle*c.f.Single), graph.Int(double), graph.Int(double), graph.Int(modulations-c.f.used()), graph.Int(ofLast))
	blocks := func(name string, x layers.Val) layers.Val {
		return b.Reshape(name, layers.Shape(batch, graph.Int(c.f.Double), graph.Int(ofDouble), d), x)
	}
	both := b.Concat("mod.both", 2, graph.Int(2*ofDouble), blocks("mod.img.blocks", cut[1]), blocks("mod.txt.blocks", cut[2]))
	return []layers.Val{b.Reshape("mod_double", c.double.Shape, both), b.Reshape("mod_single", c.single.Shape, cut[0]), b.Reshape("mod_last", c.last.Shape, cut[4])}
}

// take splits one modulation [B,D] per name off the front of all [B,n·D]. next is all with these modulations
// rotated to the end.
func (c chroma) take(b *layers.Builder, all layers.Val, names []string) (mod []layers.Val, next layers.Val) {
	v := b.Graph.Values[all]
	total, own := v.Shape[1].Value, int64(len(names))*c.Hidden
	parts := b.Split(all, 1, []string{v.Name + ".own", v.Name + ".others"}, graph.Int(own), graph.Int(total-own))
	return b.Chunks("mod", c.Hidden, parts[0], names...), b.Concat(v.Name+".next", 1, graph.Int(total), parts[1], parts[0])
}

func (c chroma) doubleBlock() graph.Graph {
	b := &layers.Builder{}
	img, txt, all, single, mask := b.Input(c.img), b.Input(c.txt), b.Input(c.double), b.Input(c.single), b.Input(c.mask)
	var names []string
	for _, stream := range []string{"img", "txt"} {
		for _, chunk := range doubleChunks() {
			names = append(names, stream+"."+chunk)
		}
	}
	mod, next := c.take(b, all, names)
	out := c.bothStreams(b, img, txt, b.Constant(c.cos), b.Constant(c.sin), mask, func(stream string) []layers.Val {
		if stream == "img" {
			return mod[:ofDouble]
		}
		return mod[ofDouble:]
	})
	b.Output(out[0], out[1], next, b.Reshape("mod_single.kept", c.single.Shape, single))
	return b.Graph
}

func (c chroma) join() *graph.Graph {
	g := c.parts.join()
	b := &layers.Builder{Graph: *g}
	b.Output(b.Reshape("mod_single.kept", c.single.Shape, b.Input(c.single)))
	return &b.Graph
}

func (c chroma) singleBlock() graph.Graph {
	b := &layers.Builder{}
	x, all, mask := b.Input(c.joint), b.Input(c.single), b.Input(c.mask)
	mod, next := c.take(b, all, singleChunks())
	b.Output(c.oneStream(b, x, b.Constant(c.cos), b.Constant(c.sin), mask, mod), next)
	return b.Graph
}

func (c chroma) tail() graph.Graph {
	b := &layers.Builder{}
	x, all := b.Input(c.joint), b.Input(c.last)
	img := c.ofImage(b, x)
	c.finish(b, img, b.Chunks("mod", c.Hidden, all, "shift", "scale"))
	return b.Graph
}
