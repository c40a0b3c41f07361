// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package nextdit

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns the first block's modulation under the original and diffusers' names.
func (Lumina2) Markers() []string {
	return []string{"layers.0.adaLN_modulation.1.weight", "layers.0.norm1.linear.weight"}
}

// Markers returns the first block's modulation.
func (ZImage) Markers() []string { return []string{"layers.0.adaLN_modulation.0.weight"} }

// Claims reports whether the text embedder exists and the file is not Z-Image.
func (Lumina2) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "time_caption_embed.caption_embedder.") || arch.HasPrefix(own, "cap_embedder.") && !(ZImage{}).Claims(own)
}

// Claims reports whether the text embedder exists together with a tensor that Lumina 2 lacks.
func (ZImage) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "cap_embedder.") && (arch.HasPrefix(own, "cap_pad_token") || arch.HasPrefix(own, "layers.0.adaLN_modulation.0."))
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Lumina2) Recognise(file arch.File) (*arch.Recognised, error) {
	own := diffusersOfLumina2()
	if !arch.HasPrefix(file.Tensors, "time_caption_embed.") {
		own = ownNames()
	}
	s, err := read(family, file, own, 32, 32, 32)
	if err != nil {
		return nil, err
	}
	return fit(family, file, Lumina2Model{s}, own)
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family ZImage) Recognise(file arch.File) (*arch.Recognised, error) {
	if isMingImage(file) {
		return nil, arch.Unsupported("variant", "this is Ming-Image, whose latents have frames; %s", supported)
	}
	own := diffusersOfZImage()
	if !arch.HasPrefix(file.Tensors, "all_x_embedder.") {
		own = ownNames()
	}
	s, err := read(family, file, own, 32, 48, 48)
	if err != nil {
		return nil, err
	}
	return fit(family, file, ZImageModel{s}, own)
}

// supported names the models to use instead of a refused relative.
const supported = "Lumina 2, Z-Image and Z-Image-Turbo run"

// isMingImage reports whether ComfyUI runs a file with Z-Image's layers as Ming-Image (comfy/model_detection.py). Its
// variant Layer has a mark in a tensor or in the metadata, and its variant Design has no pad tokens.
func isMingImage(file arch.File) bool {
	has := func(prefix string) bool { return arch.HasPrefix(file.Tensors, prefix) }
	if has("dec_net.") { // A Z-Image that works on pixels may lack pad tokens too.
		return false
	}
	return has("__ming_image__") || file.TransformerConfig()["image_model"] == "ming_image" ||
		!has("cap_pad_token") && !has("x_pad_token")
}

// relatives lists related models by the prefix of their extra layers. Ignoring these layers would give wrong
// results.
func relatives() [][2]string {
	return [][2]string{
		{"clip_text_pooled_proj.", "NewBie Image, which takes a second text encoder's features"},
		{"siglip_embedder.", "Z-Image Omni, which takes features of pictures"},
		{"dec_net.", "a Z-Image that works on pixels"},
	}
}

func fit(family arch.Family, file arch.File, p arch.Params, n names) (r *arch.Recognised, err error) {
	var sources map[string]arch.Source
	if n.apart() {
		sources = p.Names().Diffusers
		if file, err = file.Rename(family.Title()+" (diffusers names)", sources); err != nil {
			return nil, err
		}
	}
	if r, err = file.Fit(family, p); err == nil {
		r.Variant, r.Sources = family.Title(), sources
	}
	return r, err
}

// names holds one naming scheme for a model's layers, as fragments of tensor names.
type names struct {
	x, time, text, last string // x_embedder, t_embedder.mlp, cap_embedder, final_layer
	scale, linear       string // of final_layer
	steps               [2]string
	attention           string
	q, k, v, out        string // q is empty if the three are fused into qkv
	qNorm, kNorm        string
	modulation          string // of a block, or empty for the family's own name
	norm1, norm2        string // around the attention of blocks with a modulation
	textNorm1           string // the first norm of blocks without a modulation
	feed                [3]string
}

func ownNames() names {
	return names{
		x: "x_embedder", time: "t_embedder.mlp", steps: [2]string{"0", "2"}, text: "cap_embedder", last: "final_layer", scale: "adaLN_modulation.1", linear: "linear",
		attention: "attention", out: "out", qNorm: "q_norm", kNorm: "k_norm", norm1: "attention_norm1", norm2: "attention_norm2", textNorm1: "attention_norm1",
		feed: [3]string{"w1", "w2", "w3"},
	}
}

// diffusersOfZImage returns the names of transformer_z_image.py.
func diffusersOfZImage() names {
	n := ownNames()
	n.x, n.last = "all_x_embedder.2-1", "all_final_layer.2-1"
	n.q, n.k, n.v, n.out, n.qNorm, n.kNorm = "to_q", "to_k", "to_v", "to_out.0", "norm_q", "norm_k"
	return n
}

// diffusersOfLumina2 returns the names of transformer_lumina2.py.
func diffusersOfLumina2() names {
	n := diffusersOfZImage()
	n.x, n.last, n.scale, n.linear = "x_embedder", "norm_out", "linear_1", "linear_2"
	n.time, n.steps, n.text = "time_caption_embed.timestep_embedder", [2]string{"linear_1", "linear_2"}, "time_caption_embed.caption_embedder"
	n.attention, n.modulation = "attn", "norm1.linear"
	n.norm1, n.norm2, n.textNorm1 = "norm1.norm", "norm2", "norm1"
	n.feed = [3]string{"linear_1", "linear_2", "linear_3"}
	return n
}

// apart reports whether queries, keys and values are three tensors.
func (n names) apart() bool { return n.q != "" }

// read derives the sizes from shapes. usual holds the rotary axes of published files.
func read(family arch.Family, file arch.File, n names, usual ...int64) (s Sizes, err error) {
	if err := arch.RefuseRelatives(file.Tensors, relatives(), supported); err != nil {
		return s, err
	}
	extents := file.Extents(family, &err)
	shape := func(name string, rank int) tensor.Shape { return extents(name+".weight", rank) }
	attention := "layers.0." + n.attention + "."
	x := shape(n.x, 2)
	s.Hidden, s.Channels = x[0], x[1]/(patch*patch)
	s.Context = shape(n.text+".1", 2)[1]
	time := shape(n.time+"."+n.steps[1], 2)
	s.Time, s.TimeInner = time[0], time[1]
	s.MLP = shape("layers.0.feed_forward."+n.feed[0], 2)[0]
	head := shape(attention+n.qNorm, 1)[0]
	var kv int64 // rows of the keys
	if n.apart() {
		kv = shape(attention+n.k, 2)[0]
	} else {
		kv = (shape(attention+"qkv", 2)[0] - s.Hidden) / 2
	}
	if err != nil {
		return s, err
	}
	if s.Hidden%head != 0 || kv < head || kv%head != 0 || s.Hidden%kv != 0 {
		return s, arch.Malformed("heads", "head size %d (length of %s%s.weight) does not divide the %d rows of queries and %d of keys in equal shares", head, attention, n.qNorm, s.Hidden, kv)
	}
	s.Heads, s.KVHeads = s.Hidden/head, kv/head
	for _, run := range []struct {
		name  string
		count *int64
	}{{"context_refiner.", &s.TextRefiners}, {"noise_refiner.", &s.ImageRefiners}, {"layers.", &s.Layers}} {
		if *run.count, err = file.Blocks(family, run.name); err != nil {
			return s, err
		}
	}
	s.Axes, err = file.Axes(head, usual...)
	return s, err
}

// Names returns diffusers' names, which LoRA trainers also use.
func (m Lumina2Model) Names() arch.Names {
	return arch.Names{Diffusers: m.sources(lumina2(), diffusersOfLumina2())}
}

// Names returns diffusers' names, which LoRA trainers also use.
func (m ZImageModel) Names() arch.Names {
	return arch.Names{Diffusers: m.sources(zImage(), diffusersOfZImage())}
}

// sources returns the source of every weight in a file with the names n.
func (s Sizes) sources(f form, n names) map[string]arch.Source {
	out := map[string]arch.Source{}
	d, kv := s.Hidden, s.KVHeads*s.headSize()
	add := func(name, from string, rows int64) {
		out[name] = arch.Source{Slices: []arch.Slice{{Tensor: from, Rows: rows}}}
	}
	biased := func(name, from string, rows int64) {
		add(name+".weight", from+".weight", rows)
		add(name+".bias", from+".bias", rows)
	}
	biased("x_embedder", n.x, d)
	biased("t_embedder.mlp.0", n.time+"."+n.steps[0], s.TimeInner)
	biased("t_embedder.mlp.2", n.time+"."+n.steps[1], s.Time)
	add("cap_embedder.0.weight", n.text+".0.weight", s.Context)
	biased("cap_embedder.1", n.text+".1", d)
	biased("final_layer.adaLN_modulation.1", n.last+"."+n.scale, d)
	biased("final_layer.linear", n.last+"."+n.linear, s.Channels*patch*patch)
	if f.padded() {
		add("x_pad_token", "x_pad_token", 1)
		add("cap_pad_token", "cap_pad_token", 1)
	}
	block := func(name string, timed bool) {
		weight := func(own, from string, rows int64) { add(name+own+".weight", name+from+".weight", rows) }
		norm1 := n.textNorm1
		if timed {
			norm1 = n.norm1
			modulation := n.modulation
			if modulation == "" {
				modulation = f.modulation
			}
			biased(name+f.modulation, name+modulation, 4*d)
		}
		attention := n.attention + "."
		out[name+"attention.qkv.weight"] = arch.Source{Slices: []arch.Slice{
			{Tensor: name + attention + n.q + ".weight", Rows: d}, {Tensor: name + attention + n.k + ".weight", Rows: kv}, {Tensor: name + attention + n.v + ".weight", Rows: kv},
		}}
		weight("attention.out", attention+n.out, d)
		weight("attention.q_norm", attention+n.qNorm, s.headSize())
		weight("attention.k_norm", attention+n.kNorm, s.headSize())
		weight("attention_norm1", norm1, d)
		weight("attention_norm2", n.norm2, d)
		weight("ffn_norm1", "ffn_norm1", d)
		weight("ffn_norm2", "ffn_norm2", d)
		weight("feed_forward.w1", "feed_forward."+n.feed[0], s.MLP)
		weight("feed_forward.w2", "feed_forward."+n.feed[1], d)
		weight("feed_forward.w3", "feed_forward."+n.feed[2], s.MLP)
	}
	for i := range s.TextRefiners {
		block(fmt.Sprintf("context_refiner.%d.", i), false)
	}
	for i := range s.ImageRefiners {
		block(fmt.Sprintf("noise_refiner.%d.", i), true)
	}
	for i := range s.Layers {
		block(fmt.Sprintf("layers.%d.", i), true)
	}
	return out
}
