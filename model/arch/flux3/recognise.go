// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux3

import (
	"fmt"
	"maps"
	"strings"

	"github.com/distorch/distorch/model/arch"
)

// Markers returns the feed-forward weight of the first text block, under ComfyUI's and diffusers' names.
func (Family) Markers() []string {
	return []string{"txt_mode_blocks.0.mlp_in.weight", "txt_mode_blocks.0.ff.linear_in.weight"}
}

// Claims reports whether there are text-only blocks.
func (Family) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "txt_mode_blocks.")
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	file, sources := file.RenameNorms()
	others := apart(file)
	if _, ok := file.Tensors["context_embedder.weight"]; ok {
		f, err := family.model(file, diffusersNames())
		if err != nil {
			return nil, err
		}
		others = f.diffusers()
	}
	file, err := file.Rename(title+" with queries, keys and values apart", others)
	if err != nil {
		return nil, err
	}
	f, err := family.model(file, ownNames())
	if err != nil {
		return nil, err
	}
	r, err := file.Fit(family, f)
	if err != nil {
		return nil, err
	}
	r.Variant, r.Sources = title+" klein base", others
	if f.Distilled {
		r.Variant = title + " klein"
	}
	maps.Copy(r.Sources, sources)
	return r, nil
}

// projections returns the names of the separate layers that form a block's qkv.
func projections() []string { return []string{"q_proj", "k_proj", "v_proj"} }

// apart returns the sources of each block's qkv in a file that stores queries, keys and values in three tensors.
func apart(file arch.File) map[string]arch.Source {
	out := map[string]arch.Source{}
	for name := range file.Tensors {
		block, ok := strings.CutSuffix(name, ".q_proj.weight")
		if !ok {
			continue
		}
		var s arch.Source
		for _, p := range projections() {
			part := arch.Slice{Tensor: block + "." + p + ".weight"}
			if shape := file.Tensors[part.Tensor].Shape; len(shape) > 0 {
				part.Rows = shape[0]
			}
			s.Slices = append(s.Slices, part)
		}
		out[block+".qkv.weight"] = s
	}
	return out
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ img, txt, mlp, norm, target, own, joint string }

func ownNames() names {
	return names{
		img: "emb_in.image.weight", txt: "txt_in.weight", mlp: "txt_mode_blocks.0.mlp_out.weight", norm: "txt_mode_blocks.0.norm.query_norm.scale",
		target: "ref_time_in.in_layer.weight", own: "txt_mode_blocks.", joint: "single_blocks.",
	}
}

func diffusersNames() names {
	return names{
		img: "x_embedders.image.weight", txt: "context_embedder.weight", mlp: "txt_mode_blocks.0.ff.linear_out.weight", norm: "txt_mode_blocks.0.attn.norm_q.weight",
		target: "target_timestep_embedder.linear_1.weight", own: "txt_mode_blocks.", joint: "single_transformer_blocks.",
	}
}

func (family Family) model(file arch.File, n names) (f Model, err error) {
	read := file.Extents(family, &err)
	img := read(n.img, 2)
	f.Hidden, f.Channels = img[0], img[1]
	f.Context, f.MLP = read(n.txt, 2)[1], read(n.mlp, 2)[1]
	head := read(n.norm, 1)[0]
	if err != nil {
		return f, err
	}
	if f.Hidden%head != 0 {
		return f, arch.Malformed("heads", "head size %d (length of %s) does not divide the hidden size %d", head, n.norm, f.Hidden)
	}
	f.Heads = f.Hidden / head
	_, f.Distilled = file.Tensors[n.target]
	if f.Separate, err = file.Blocks(family, n.own); err != nil {
		return f, err
	}
	if f.Joint, err = file.Blocks(family, n.joint); err != nil {
		return f, err
	}
	f.Axes, err = file.Axes(head, 32, 32, 32, 32)
	return f, err
}

// Names returns diffusers' names, and the names of queries, keys and values as separate layers.
func (f Model) Names() arch.Names {
	n := arch.Names{Diffusers: f.diffusers(), Parts: map[string]arch.Slice{}}
	for name := range n.Diffusers {
		if block, ok := strings.CutSuffix(name, ".qkv.weight"); ok {
			for i, p := range projections() {
				n.Parts[block+"."+p] = arch.Slice{Tensor: name, First: int64(i) * f.Hidden, Rows: f.Hidden}
			}
		}
	}
	return n
}

// diffusers returns the source of every weight in a file with diffusers' names (transformer_flux3.py).
func (f Model) diffusers() map[string]arch.Source {
	out := map[string]arch.Source{}
	d, head := f.Hidden, f.headSize()
	add := func(name string, parts ...arch.Slice) { out[name] = arch.Source{Slices: parts} }
	part := func(tensor string, rows int64) arch.Slice { return arch.Slice{Tensor: tensor + ".weight", Rows: rows} }
	embed := func(name, from string) {
		add(name+".in_layer.weight", part(from+".linear_1", d))
		add(name+".out_layer.weight", part(from+".linear_2", d))
	}
	block := func(name, from string) {
		attn := from + ".attn."
		add(name+".qkv.weight", part(attn+"to_q", d), part(attn+"to_k", d), part(attn+"to_v", d))
		add(name+".attn_out.weight", part(attn+"to_out.0", d))
		add(name+".norm.query_norm.scale", part(attn+"norm_q", head))
		add(name+".norm.key_norm.scale", part(attn+"norm_k", head))
		add(name+".mlp_in.weight", part(from+".ff.linear_in", 2*f.MLP))
		add(name+".mlp_out.weight", part(from+".ff.linear_out", d))
	}
	add("txt_in.weight", part("context_embedder", d))
	embed("time_in", "timestep_embedder")
	if f.Distilled {
		embed("ref_time_in", "target_timestep_embedder")
	}
	for _, kind := range []string{"image", "image_cond", "txt"} {
		for _, m := range []string{"early_stream_modulations.", "single_stream_modulations."} {
			add(m+kind+".lin.weight", part(m+kind+".linear", 3*d))
		}
		if kind != "txt" {
			add("emb_in."+kind+".weight", part("x_embedders."+kind, d))
		}
		for i := range f.Separate {
			own, from := fmt.Sprintf("content_mode_blocks.%s.%d", kind, i), fmt.Sprintf("mode_blocks.%s.%d", kind, i)
			if kind == "txt" {
				own = fmt.Sprintf("txt_mode_blocks.%d", i)
				from = own
			}
			block(own, from)
		}
	}
	for i := range f.Joint {
		block(fmt.Sprintf("single_blocks.%d", i), fmt.Sprintf("single_transformer_blocks.%d", i))
	}
	add("final_layer.image.linear.weight", part("proj_out", f.Channels))
	// The graph has the shift before the scale. diffusers has the opposite order.
	const last = "norm_out.linear.weight"
	add("final_layer.image.adaLN_modulation.1.weight", arch.Slice{Tensor: last, First: d, Rows: d}, arch.Slice{Tensor: last, Rows: d})
	return out
}
