// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package krea2

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns the weight that merges the text encoder's layers, under ComfyUI's and diffusers' names.
func (Family) Markers() []string {
	return []string{"txtfusion.projector.weight", "text_fusion.projector.weight"}
}

// Claims reports whether there are blocks that merge the text encoder's layers.
func (Family) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "txtfusion.") || arch.HasPrefix(own, "text_fusion.")
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	file = file.RestoreLeadingOne(ownNames().merge+".weight", 2)
	_, ok := file.Tensors["img_in.weight"]
	r, _, err := arch.FitNamed(family, file, nil, ok, ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	r.Variant = title
	return r, nil
}

// names holds one naming scheme for a model's layers. Text blocks have the same names as other blocks, but no
// table.
type names struct {
	first, mod, merge              string
	time, text                     [2]string // linears
	textNorm                       string
	layers, tokens, block          string // prefixes of a block's number
	table, prenorm, postnorm       string
	q, k, v, gate, out             string
	qNorm, kNorm                   string
	mlp                            string
	lastTable, lastNorm, lastLayer string
}

func ownNames() names {
	return names{
		first: "first", mod: "tproj.1", merge: "txtfusion.projector", time: [2]string{"tmlp.0", "tmlp.2"}, text: [2]string{"txtmlp.1", "txtmlp.3"}, textNorm: "txtmlp.0.scale",
		layers: "txtfusion.layerwise_blocks.", tokens: "txtfusion.refiner_blocks.", block: "blocks.",
		table: "mod.lin", prenorm: "prenorm.scale", postnorm: "postnorm.scale",
		q: "attn.wq", k: "attn.wk", v: "attn.wv", gate: "attn.gate", out: "attn.wo", qNorm: "attn.qknorm.qnorm.scale", kNorm: "attn.qknorm.knorm.scale", mlp: "mlp.",
		lastTable: "last.modulation.lin", lastNorm: "last.norm.scale", lastLayer: "last.linear",
	}
}

// diffusersNames returns the names of transformer_krea2.py.
func diffusersNames() names {
	return names{
		first: "img_in", mod: "time_mod_proj", merge: "text_fusion.projector", time: [2]string{"time_embed.linear_1", "time_embed.linear_2"}, text: [2]string{"txt_in.linear_1", "txt_in.linear_2"}, textNorm: "txt_in.norm.weight",
		layers: "text_fusion.layerwise_blocks.", tokens: "text_fusion.refiner_blocks.", block: "transformer_blocks.",
		table: "scale_shift_table", prenorm: "norm1.weight", postnorm: "norm2.weight",
		q: "attn.to_q", k: "attn.to_k", v: "attn.to_v", gate: "attn.to_gate", out: "attn.to_out.0", qNorm: "attn.norm_q.weight", kNorm: "attn.norm_k.weight", mlp: "ff.",
		lastTable: "final_layer.scale_shift_table", lastNorm: "final_layer.norm.weight", lastLayer: "final_layer.linear",
	}
}

// model reads hyper-parameters from shapes.
func (family Family) model(file arch.File, n names) (f Model, err error) {
	read := file.Extents(family, &err)
	heads := func(block string, width int64) (queries, keys int64) {
		size, k := read(block+n.qNorm, 1)[0], read(block+n.k+".weight", 2)[0]
		if err == nil && (width%size != 0 || k%size != 0 || width%k != 0) {
			err = arch.Malformed("heads", "head size %d (length of %s%s) does not divide the %d rows of queries and %d of keys in equal shares", size, block, n.qNorm, width, k)
		}
		if err != nil {
			return 0, 0
		}
		return width / size, k / size
	}
	first := read(n.first+".weight", 2)
	f.Hidden, f.Channels = first[0], first[1]/(patch*patch)
	f.Layers, f.Text = read(n.merge+".weight", 2)[1], read(n.textNorm, 1)[0]
	layer, block := n.layers+"0.", n.block+"0."
	f.MLP, f.TextMLP = read(block+n.mlp+"gate.weight", 2)[0], read(layer+n.mlp+"gate.weight", 2)[0]
	f.Heads, f.KVHeads = heads(block, f.Hidden)
	f.TextHeads, f.TextKVHeads = heads(layer, f.Text)
	if err != nil {
		return f, err
	}
	if f.Channels > arch.WAN21Channels {
		return f, arch.Unsupported("variant", "a relative of %s whose %s takes %d features: must be %d, for latents of %d channels", title, n.first, first[1], arch.WAN21Channels*patch*patch, arch.WAN21Channels)
	}
	for _, run := range []struct {
		name  string
		count *int64
	}{{n.block, &f.Blocks}, {n.layers, &f.LayerBlocks}, {n.tokens, &f.TextBlocks}} {
		if *run.count, err = file.Blocks(family, run.name); err != nil {
			return f, err
		}
	}
	return f, nil
}

// tensors lists the model's tensors under the names n, with their row counts. The order is the same for every
// naming scheme.
func (f Model) tensors(n names) (out []arch.Slice) {
	add := func(name string, rows int64) { out = append(out, arch.Slice{Tensor: name, Rows: rows}) }
	linear := func(name string, rows int64) { add(name+".weight", rows) }
	biased := func(name string, rows int64) {
		linear(name, rows)
		add(name+".bias", rows)
	}
	block := func(name string, h heads, mlp int64) {
		d := h.queries * h.size
		add(name+n.prenorm, d)
		add(name+n.postnorm, d)
		linear(name+n.q, d)
		linear(name+n.k, h.keys*h.size)
		linear(name+n.v, h.keys*h.size)
		linear(name+n.gate, d)
		linear(name+n.out, d)
		add(name+n.qNorm, h.size)
		add(name+n.kNorm, h.size)
		linear(name+n.mlp+"gate", mlp)
		linear(name+n.mlp+"up", mlp)
		linear(name+n.mlp+"down", d)
	}
	biased(n.first, f.Hidden)
	biased(n.time[0], f.Hidden)
	biased(n.time[1], f.Hidden)
	biased(n.mod, tables*f.Hidden)
	linear(n.merge, 1)
	add(n.textNorm, f.Text)
	biased(n.text[0], f.Hidden)
	biased(n.text[1], f.Hidden)
	for i := range f.LayerBlocks {
		block(fmt.Sprintf("%s%d.", n.layers, i), f.ofText(), f.TextMLP)
	}
	for i := range f.TextBlocks {
		block(fmt.Sprintf("%s%d.", n.tokens, i), f.ofText(), f.TextMLP)
	}
	for i := range f.Blocks {
		name := fmt.Sprintf("%s%d.", n.block, i)
		block(name, f.ofAll(), f.MLP)
		add(name+n.table, tables)
	}
	add(n.lastTable, 2)
	add(n.lastNorm, f.Hidden)
	biased(n.lastLayer, f.Channels*patch*patch)
	return out
}

// diffusers returns the source of every weight in a file with diffusers' names.
func (f Model) diffusers() map[string]arch.Source {
	out, others := map[string]arch.Source{}, f.tensors(diffusersNames())
	for i, own := range f.tensors(ownNames()) {
		out[own.Tensor] = arch.Source{Slices: others[i : i+1 : i+1]}
	}
	return out
}

// Names returns diffusers' names, which LoRA trainers also use. Some trainers omit the number after to_out.
func (f Model) Names() arch.Names {
	n := arch.Names{
		Diffusers: f.diffusers(), Parts: map[string]arch.Slice{},
		Shapes: map[string]tensor.Shape{ownNames().lastTable: {2, f.Hidden}},
	}
	for i := range f.Blocks {
		block := fmt.Sprintf("%s%d.", ownNames().block, i)
		n.Shapes[block+ownNames().table] = tensor.Shape{tables * f.Hidden}
	}
	for own, s := range n.Diffusers {
		if layer, ok := strings.CutSuffix(s.Slices[0].Tensor, ".0.weight"); ok {
			n.Parts[layer] = arch.Slice{Tensor: own, Rows: s.Slices[0].Rows}
		}
	}
	return n
}
