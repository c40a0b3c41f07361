// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux2

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
)

// Markers returns the modulation that all double blocks share, under BFL's and diffusers' names.
func (Family) Markers() []string {
	return []string{"double_stream_modulation_img.lin.weight", "double_stream_modulation_img.linear.weight"}
}

// Claims reports whether the shared modulation exists. It matches a prefix, because a quantised layer has other
// tensors.
func (Family) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "double_stream_modulation_img.")
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	file, sources := file.RenameNorms()
	_, ok := file.Tensors["x_embedder.weight"]
	r, f, err := arch.FitNamed(family, file, sources, ok, ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	// ComfyUI uses these layers if a file has them (comfy/model_detection.py).
	if err := arch.RefuseRelatives(file.Tensors, [][2]string{
		{"txt_norm.", "a relative of " + title + " that normalises its text (txt_norm)"},
		{"vector_in.", "a relative of " + title + " that takes pooled text (vector_in)"},
	}, title+" runs"); err != nil {
		return nil, err
	}
	r.Variant = title + " klein"
	if f.Guidance {
		r.Variant = title + " dev"
	}
	return r, nil
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ img, txt, mlp, norm, guidance, double, single string }

func ownNames() names {
	return names{
		img: "img_in.weight", txt: "txt_in.weight", mlp: "double_blocks.0.img_mlp.2.weight", norm: "double_blocks.0.img_attn.norm.query_norm.scale",
		guidance: "guidance_in.in_layer.weight", double: "double_blocks.", single: "single_blocks.",
	}
}

func diffusersNames() names {
	return names{
		img: "x_embedder.weight", txt: "context_embedder.weight", mlp: "transformer_blocks.0.ff.linear_out.weight", norm: "transformer_blocks.0.attn.norm_q.weight",
		guidance: "time_guidance_embed.guidance_embedder.linear_1.weight", double: "transformer_blocks.", single: "single_transformer_blocks.",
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
		return f, arch.Malformed("heads", "head size %d (length of query_norm.scale) does not divide the hidden size %d", head, f.Hidden)
	}
	f.Heads = f.Hidden / head
	_, f.Guidance = file.Tensors[n.guidance]
	if f.Double, err = file.Blocks(family, n.double); err != nil {
		return f, err
	}
	if f.Single, err = file.Blocks(family, n.single); err != nil {
		return f, err
	}
	f.Axes, err = file.Axes(head, 32, 32, 32, 32)
	return f, err
}

// Names returns diffusers' names for the weights.
func (f Model) Names() arch.Names { return arch.Names{Diffusers: f.diffusers()} }

// diffusers returns the source of every weight in a file with diffusers' names (transformer_flux2.py).
func (f Model) diffusers() map[string]arch.Source {
	out := map[string]arch.Source{}
	d, head := f.Hidden, f.headSize()
	add := func(name string, parts ...arch.Slice) { out[name] = arch.Source{Slices: parts} }
	part := func(tensor string, rows int64) arch.Slice { return arch.Slice{Tensor: tensor + ".weight", Rows: rows} }
	embed := func(name, from string) {
		add(name+".in_layer.weight", part("time_guidance_embed."+from+".linear_1", d))
		add(name+".out_layer.weight", part("time_guidance_embed."+from+".linear_2", d))
	}
	add("img_in.weight", part("x_embedder", d))
	add("txt_in.weight", part("context_embedder", d))
	embed("time_in", "timestep_embedder")
	if f.Guidance {
		embed("guidance_in", "guidance_embedder")
	}
	for name, n := range map[string]int64{"double_stream_modulation_img": 6, "double_stream_modulation_txt": 6, "single_stream_modulation": 3} {
		add(name+".lin.weight", part(name+".linear", n*d))
	}
	for i := range f.Double {
		from := fmt.Sprintf("transformer_blocks.%d.", i)
		for _, s := range []struct{ name, q, k, v, queryNorm, keyNorm, proj, mlp string }{
			{"img", "to_q", "to_k", "to_v", "norm_q", "norm_k", "to_out.0", "ff"},
			{"txt", "add_q_proj", "add_k_proj", "add_v_proj", "norm_added_q", "norm_added_k", "to_add_out", "ff_context"},
		} {
			to, attn := fmt.Sprintf("double_blocks.%d.%s", i, s.name), from+"attn."
			add(to+"_attn.qkv.weight", part(attn+s.q, d), part(attn+s.k, d), part(attn+s.v, d))
			add(to+"_attn.norm.query_norm.scale", part(attn+s.queryNorm, head))
			add(to+"_attn.norm.key_norm.scale", part(attn+s.keyNorm, head))
			add(to+"_attn.proj.weight", part(attn+s.proj, d))
			add(to+"_mlp.0.weight", part(from+s.mlp+".linear_in", 2*f.MLP))
			add(to+"_mlp.2.weight", part(from+s.mlp+".linear_out", d))
		}
	}
	for i := range f.Single {
		from, to := fmt.Sprintf("single_transformer_blocks.%d.attn.", i), fmt.Sprintf("single_blocks.%d.", i)
		add(to+"linear1.weight", part(from+"to_qkv_mlp_proj", 3*d+2*f.MLP))
		add(to+"linear2.weight", part(from+"to_out", d))
		add(to+"norm.query_norm.scale", part(from+"norm_q", head))
		add(to+"norm.key_norm.scale", part(from+"norm_k", head))
	}
	add("final_layer.linear.weight", part("proj_out", f.Channels))
	// The graph has the shift before the scale. diffusers has the opposite order.
	const last = "norm_out.linear.weight"
	add("final_layer.adaLN_modulation.1.weight", arch.Slice{Tensor: last, First: d, Rows: d}, arch.Slice{Tensor: last, Rows: d})
	return out
}
