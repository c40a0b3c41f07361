// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package hunyuan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// kernel returns the shape of the patch embedding's weight in files.
func kernel(d, channels int64) tensor.Shape { return tensor.Shape{d, channels, 1, patch, patch} }

// patches reports whether s equals the last dimensions of this family's kernel.
func patches(s tensor.Shape) bool { return slices.Equal(s, kernel(1, 1)[2:]) }

// tencent returns pairs of name fragments: the spelling in Tencent's and GGUF files, then ComfyUI's (ComfyUI
// comfy/supported_models.py, HunyuanVideo).
func tencent() []string {
	return []string{
		"txt_in.t_embedder.mlp.0.", "txt_in.t_embedder.in_layer.", "txt_in.t_embedder.mlp.2.", "txt_in.t_embedder.out_layer.",
		"txt_in.c_embedder.linear_1.", "txt_in.c_embedder.in_layer.", "txt_in.c_embedder.linear_2.", "txt_in.c_embedder.out_layer.",
		"_mod.linear.", "_mod.lin.", ".modulation.linear.", ".modulation.lin.", "_attn_qkv.", "_attn.qkv.", "_attn_proj.", "_attn.proj.",
		"mlp.fc1.", "mlp.0.", "mlp.fc2.", "mlp.2.", "_in.mlp.0.", "_in.in_layer.", "_in.mlp.2.", "_in.out_layer.",
		"_attn_q_norm.weight", "_attn.norm.query_norm.scale", "_attn_k_norm.weight", "_attn.norm.key_norm.scale",
		".q_norm.weight", ".norm.query_norm.scale", ".k_norm.weight", ".norm.key_norm.scale",
		".query_norm.weight", ".query_norm.scale", ".key_norm.weight", ".key_norm.scale",
	}
}

// ownName translates a tensor name to the graph's. It accepts Tencent's names, and ComfyUI's since February 2026.
func ownName(name string) string { return strings.NewReplacer(tencent()...).Replace(name) }

// Names returns diffusers' names, and Tencent's names for the layers, which LoRAs use.
func (f Model) Names() arch.Names {
	n := arch.Names{
		Diffusers: f.diffusers(), Parts: map[string]arch.Slice{},
		Shapes: map[string]tensor.Shape{"img_in.proj.weight": kernel(f.Hidden, f.Channels+f.Concat)},
	}
	layer := func(theirs, own string, rows int64) {
		n.Parts[theirs] = arch.Slice{Tensor: own + ".weight", Rows: rows}
	}
	for i := range f.Double {
		for _, s := range []string{"img", "txt"} {
			to := fmt.Sprintf("double_blocks.%d.%s", i, s)
			layer(to+"_mod.linear", to+"_mod.lin", 6*f.Hidden)
			layer(to+"_attn_qkv", to+"_attn.qkv", 3*f.Hidden)
			layer(to+"_attn_proj", to+"_attn.proj", f.Hidden)
			layer(to+"_mlp.fc1", to+"_mlp.0", f.MLP)
			layer(to+"_mlp.fc2", to+"_mlp.2", f.Hidden)
		}
	}
	for i := range f.Single {
		to := fmt.Sprintf("single_blocks.%d.", i)
		layer(to+"modulation.linear", to+"modulation.lin", 3*f.Hidden)
		layer(to+"linear1_qkv", to+"linear1", 3*f.Hidden)
	}
	for i := range refiners {
		to := refiner(i)
		layer(to+"self_attn_qkv", to+"self_attn.qkv", 3*f.Hidden)
		layer(to+"self_attn_proj", to+"self_attn.proj", f.Hidden)
		layer(to+"mlp.fc1", to+"mlp.0", f.MLP)
		layer(to+"mlp.fc2", to+"mlp.2", f.Hidden)
	}
	return n
}

// refiner returns the name prefix of block i of the text refiner.
func refiner(i int) string { return fmt.Sprintf("txt_in.individual_token_refiner.blocks.%d.", i) }

// diffusers returns the source of every weight in a file with diffusers' names (transformer_hunyuan_video.py). The
// two runs of blocks have FLUX.1's names.
func (f Model) diffusers() arch.Sources {
	d := f.Hidden
	out := arch.StreamBlocks(d, f.headSize(), f.MLP, f.Double, f.Single)
	out.Layer("img_in.proj", arch.Slice{Tensor: "x_embedder.proj", Rows: d})
	out.Layer("txt_in.input_embedder", arch.Slice{Tensor: "context_embedder.proj_in", Rows: d})
	for to, from := range map[string]string{
		"time_in": "time_text_embed.timestep_embedder", "vector_in": "time_text_embed.text_embedder", "guidance_in": "time_text_embed.guidance_embedder",
		"txt_in.t_embedder": "context_embedder.time_text_embed.timestep_embedder", "txt_in.c_embedder": "context_embedder.time_text_embed.text_embedder",
	} {
		if to != "guidance_in" || f.Guidance {
			out.Layer(to+".in_layer", arch.Slice{Tensor: from + ".linear_1", Rows: d})
			out.Layer(to+".out_layer", arch.Slice{Tensor: from + ".linear_2", Rows: d})
		}
	}
	for i := range refiners {
		to, from := refiner(i), fmt.Sprintf("context_embedder.token_refiner.refiner_blocks.%d.", i)
		out.Layer(to+"adaLN_modulation.1", arch.Slice{Tensor: from + "norm_out.linear", Rows: 2 * d})
		out.Layer(to+"norm1", arch.Slice{Tensor: from + "norm1", Rows: d})
		out.Layer(to+"norm2", arch.Slice{Tensor: from + "norm2", Rows: d})
		out.Layer(to+"self_attn.qkv", arch.Slice{Tensor: from + "attn.to_q", Rows: d}, arch.Slice{Tensor: from + "attn.to_k", Rows: d}, arch.Slice{Tensor: from + "attn.to_v", Rows: d})
		out.Layer(to+"self_attn.proj", arch.Slice{Tensor: from + "attn.to_out.0", Rows: d})
		out.Layer(to+"mlp.0", arch.Slice{Tensor: from + "ff.net.0.proj", Rows: f.MLP})
		out.Layer(to+"mlp.2", arch.Slice{Tensor: from + "ff.net.2", Rows: d})
	}
	out.Layer("final_layer.linear", arch.Slice{Tensor: "proj_out", Rows: f.Channels * patch * patch})
	out.Swapped("final_layer.adaLN_modulation.1", "norm_out.linear", d)
	return out
}
