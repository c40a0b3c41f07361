// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// kernel returns the shape of the patch embedding's weight in files.
func kernel(d, channels int64) tensor.Shape { return tensor.Shape{d, channels, 1, patch, patch} }

// Names returns diffusers' names and the stored shapes of convolutions. diffusers has no models with a reference
// or a camera.
func (f Model) Names() arch.Names {
	n := arch.Names{Shapes: map[string]tensor.Shape{"patch_embedding.weight": kernel(f.Hidden, f.Channels+f.Concat)}}
	if f.Control > 0 {
		n.Shapes["vace_patch_embedding.weight"] = kernel(f.Hidden, f.Control)
	}
	if f.Reference > 0 {
		n.Shapes["ref_conv.weight"] = tensor.Shape{f.Hidden, f.Reference, patch, patch}
	}
	if f.Camera > 0 {
		n.Shapes["control_adapter.conv.weight"] = tensor.Shape{f.Hidden, f.Camera * unshuffled, patch, patch}
		for _, layer := range []string{"conv1", "conv2"} {
			n.Shapes["control_adapter.residual_blocks.0."+layer+".weight"] = tensor.Shape{f.Hidden, f.Hidden, kernel3, kernel3}
		}
	}
	if f.Reference == 0 && f.Camera == 0 {
		n.Diffusers = f.diffusers()
	}
	return n
}

// diffusers returns the source of every weight in a file with diffusers' names (transformer_wan.py).
func (f Model) diffusers() map[string]arch.Source {
	out := map[string]arch.Source{}
	add := func(to, from string, rows int64) {
		out[to] = arch.Source{Slices: []arch.Slice{{Tensor: from, Rows: rows}}}
	}
	layer := func(to, from string, rows int64) {
		add(to+".weight", from+".weight", rows)
		add(to+".bias", from+".bias", rows)
	}
	d := f.Hidden
	layer("patch_embedding", "patch_embedding", d)
	const embedder = "condition_embedder."
	for i, linear := range map[int]string{0: ".linear_1", 2: ".linear_2"} {
		layer(fmt.Sprintf("time_embedding.%d", i), embedder+"time_embedder"+linear, d)
		layer(fmt.Sprintf("text_embedding.%d", i), embedder+"text_embedder"+linear, d)
	}
	layer("time_projection.1", embedder+"time_proj", 6*d)
	if f.Image > 0 {
		const image = embedder + "image_embedder."
		layer("img_emb.proj.0", image+"norm1", f.Image)
		layer("img_emb.proj.1", image+"ff.net.0.proj", f.Image)
		layer("img_emb.proj.3", image+"ff.net.2", d)
		layer("img_emb.proj.4", image+"norm2", d)
		if f.Positions {
			add("img_emb.emb_pos", image+"pos_embed", 1)
		}
	}
	blocks := func(prefix string, n int64) (out []string) {
		for i := range n {
			out = append(out, fmt.Sprintf("%s%d.", prefix, i))
		}
		return out
	}
	if f.Control > 0 {
		layer("vace_patch_embedding", "vace_patch_embedding", d)
		layer("vace_blocks.0.before_proj", "vace_blocks.0.proj_in", d)
	}
	controls := blocks("vace_blocks.", f.Controls)
	for _, block := range controls {
		layer(block+"after_proj", block+"proj_out", d)
	}
	for _, block := range append(blocks("blocks.", f.Blocks), controls...) {
		for to, from := range map[string]string{"self_attn.": "attn1.", "cross_attn.": "attn2."} {
			for to2, from2 := range map[string]string{"q": "to_q", "k": "to_k", "v": "to_v", "o": "to_out.0"} {
				layer(block+to+to2, block+from+from2, d)
			}
			add(block+to+"norm_q.weight", block+from+"norm_q.weight", d)
			add(block+to+"norm_k.weight", block+from+"norm_k.weight", d)
		}
		if f.Image > 0 {
			layer(block+"cross_attn.k_img", block+"attn2.add_k_proj", d)
			layer(block+"cross_attn.v_img", block+"attn2.add_v_proj", d)
			add(block+"cross_attn.norm_k_img.weight", block+"attn2.norm_added_k.weight", d)
		}
		layer(block+"norm3", block+"norm2", d)
		layer(block+"ffn.0", block+"ffn.net.0.proj", f.MLP)
		layer(block+"ffn.2", block+"ffn.net.2", d)
		add(block+"modulation", block+"scale_shift_table", 1)
	}
	add("head.modulation", "scale_shift_table", 1)
	layer("head.head", "proj_out", f.Channels*patch*patch)
	return out
}
