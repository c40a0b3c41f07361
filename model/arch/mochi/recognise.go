// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mochi

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns the learned frequencies, which have the same name in Genmo's and diffusers' files.
func (Family) Markers() []string { return []string{"pos_frequencies"} }

// Claims reports whether the learned frequencies and a text layer exist. It matches a prefix, because a quantised
// layer has other tensors.
func (Family) Claims(own map[string]arch.Tensor) bool {
	_, ok := own["pos_frequencies"]
	return ok && (arch.HasPrefix(own, "t5_yproj.") || arch.HasPrefix(own, "time_embed.pooler."))
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	r, _, err := arch.FitNamed(family, file, nil, arch.HasPrefix(file.Tensors, "time_embed.pooler."), ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	r.Variant = title
	return r, nil
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ patches, text, blocks string }

func ownNames() names {
	return names{patches: "x_embedder.proj.weight", text: "t5_yproj.weight", blocks: "blocks."}
}

func diffusersNames() names {
	return names{patches: "patch_embed.proj.weight", text: "time_embed.caption_proj.weight", blocks: "transformer_blocks."}
}

func (family Family) model(file arch.File, n names) (f Model, err error) {
	read := file.Extents(family, &err)
	patches, text, turns := read(n.patches, len(kernel(1, 1))), read(n.text, 2), read("pos_frequencies", 3)
	f.Hidden, f.Channels = patches[0], patches[1]
	f.Text, f.Context, f.Heads = text[0], text[1], turns[1]
	switch {
	case err != nil:
		return f, err
	case f.Channels != channels:
		return f, arch.Unsupported("variant", "a relative of %s whose latents have %d channels: must be %d", title, f.Channels, channels)
	case turns[0] != 3 || 2*turns[1]*turns[2] != f.Hidden:
		return f, arch.Malformed("heads", "tensor pos_frequencies is %v, must be [3,heads,half a head's size] for the width %d", turns, f.Hidden)
	case f.Context%poolHeads != 0:
		return f, arch.Malformed("heads", "tensor %s takes %d features: must be a multiple of %d", n.text, f.Context, poolHeads)
	}
	f.Blocks, err = file.Blocks(family, n.blocks)
	return f, err
}

// kernel returns the shape of the patch embedding's weight in files.
func kernel(d, channels int64) tensor.Shape { return tensor.Shape{d, channels, patch, patch} }

// Names returns diffusers' names for the weights.
func (f Model) Names() arch.Names {
	return arch.Names{
		Diffusers: f.diffusers(),
		Shapes:    map[string]tensor.Shape{"x_embedder.proj.weight": kernel(f.Hidden, f.Channels), "pos_frequencies": {3, f.Heads, f.headSize() / 2}},
	}
}

// diffusers returns the source of every weight in a file with diffusers' names (transformer_mochi.py).
func (f Model) diffusers() arch.Sources {
	out, d := arch.Sources{}, f.Hidden
	part := func(tensor string, rows int64) arch.Slice { return arch.Slice{Tensor: tensor, Rows: rows} }
	weight := func(name string, parts ...arch.Slice) {
		s := arch.Source{}
		for _, p := range parts {
			p.Tensor += ".weight"
			s.Slices = append(s.Slices, p)
		}
		out[name+".weight"] = s
	}
	out["pos_frequencies"] = arch.Source{Slices: []arch.Slice{part("pos_frequencies", 3)}}
	out.Layer("x_embedder.proj", part("patch_embed.proj", d))
	out.Layer("t_embedder.mlp.0", part("time_embed.timestep_embedder.linear_1", d))
	out.Layer("t_embedder.mlp.2", part("time_embed.timestep_embedder.linear_2", d))
	out.Layer("t5_y_embedder.to_kv", part("time_embed.pooler.to_kv", 2*f.Context))
	out.Layer("t5_y_embedder.to_q", part("time_embed.pooler.to_q", f.Context))
	out.Layer("t5_y_embedder.to_out", part("time_embed.pooler.to_out", d))
	out.Layer("t5_yproj", part("time_embed.caption_proj", f.Text))
	for i := range f.Blocks {
		to, from, last := fmt.Sprintf("blocks.%d.", i), fmt.Sprintf("transformer_blocks.%d.", i), i == f.Blocks-1
		for _, s := range []struct {
			name, mod, q, k, v, normQ, normK, proj, feed string
			width                                        int64
		}{
			{"x", "norm1.linear", "to_q", "to_k", "to_v", "norm_q", "norm_k", "to_out.0", "ff", f.Hidden},
			{"y", "norm1_context.linear", "add_q_proj", "add_k_proj", "add_v_proj", "norm_added_q", "norm_added_k", "to_add_out", "ff_context", f.Text},
		} {
			attn, other := to+"attn.", from+"attn1."
			weight(attn+"qkv_"+s.name, part(other+s.q, d), part(other+s.k, d), part(other+s.v, d))
			weight(attn+"q_norm_"+s.name, part(other+s.normQ, f.headSize()))
			weight(attn+"k_norm_"+s.name, part(other+s.normK, f.headSize()))
			if last && s.name == "y" {
				out.Layer(to+"mod_y", part(from+s.mod+"_1", s.width))
				continue
			}
			out.Layer(to+"mod_"+s.name, part(from+s.mod, 4*s.width))
			out.Layer(attn+"proj_"+s.name, part(other+s.proj, s.width))
			gate, feed := inner(s.width), from+s.feed+".net.0.proj" // diffusers stores the gate second
			weight(to+"mlp_"+s.name+".w1", arch.Slice{Tensor: feed, First: gate, Rows: gate}, part(feed, gate))
			weight(to+"mlp_"+s.name+".w2", part(from+s.feed+".net.2", s.width))
		}
	}
	out.Swapped("final_layer.mod", "norm_out.linear", d)
	out.Layer("final_layer.linear", part("proj_out", f.Channels*patch*patch))
	return out
}
