// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"github.com/distorch/distorch/model/arch"
)

// diffusersTitle is the display name of a file with diffusers' names.
const diffusersTitle = title + " (diffusers names)"

// underDiffusersNames reports whether the tensors have diffusers' names, by ComfyUI's test.
func underDiffusersNames(own map[string]arch.Tensor) bool {
	if !has(own, "x_embedder.weight", "x_embedder.bias") {
		return false
	}
	return arch.HasPrefix(own, "single_transformer_blocks.")
}

// diffusers returns the source of every weight in a file with diffusers' names.
func (f Model) diffusers() arch.Sources {
	d := f.Hidden
	out := arch.StreamBlocks(d, f.headSize(), f.MLP, f.Double, f.Single)
	embed := func(name, from string) {
		out.Layer(name+".in_layer", arch.Slice{Tensor: "time_text_embed." + from + ".linear_1", Rows: d})
		out.Layer(name+".out_layer", arch.Slice{Tensor: "time_text_embed." + from + ".linear_2", Rows: d})
	}
	out.Layer("img_in", arch.Slice{Tensor: "x_embedder", Rows: d})
	out.Layer("txt_in", arch.Slice{Tensor: "context_embedder", Rows: d})
	embed("time_in", "timestep_embedder")
	embed("vector_in", "text_embedder")
	if f.Guidance {
		embed("guidance_in", "guidance_embedder")
	}
	out.Layer("final_layer.linear", arch.Slice{Tensor: "proj_out", Rows: f.Channels * patch * patch})
	out.Swapped("final_layer.adaLN_modulation.1", "norm_out.linear", d)
	return out
}

// diffusersSizes reads the hyper-parameters that are needed to translate diffusers' names.
func diffusersSizes(file arch.File) (f Model, err error) {
	rows := func(name string) (n int64) {
		t, ok := file.Tensors[name]
		switch {
		case err != nil:
		case !ok:
			err = arch.Malformed("tensor-missing", "%s without %s", diffusersTitle, arch.Quote(name))
		case len(t.Shape) == 0 || t.Shape[0] < 1 || t.Shape[0] > arch.MaxWidth:
			err = arch.Malformed("tensor-shape", "tensor %s is %v: not a width of %s", name, t.Shape, title)
		default:
			return t.Shape[0]
		}
		return 1
	}
	f = Model{Hidden: rows("x_embedder.weight"), MLP: rows("transformer_blocks.0.ff.net.0.proj.weight"), Heads: 1}
	f.Heads = max(1, f.Hidden/rows("transformer_blocks.0.attn.norm_q.weight"))
	f.Channels = rows("proj_out.weight") / (patch * patch)
	if err != nil {
		return f, err
	}
	_, f.Guidance = file.Tensors["time_text_embed.guidance_embedder.linear_1.weight"]
	if f.Double, err = file.Blocks(Family{}, "transformer_blocks."); err != nil {
		return f, err
	}
	f.Single, err = file.Blocks(Family{}, "single_transformer_blocks.")
	return f, err
}
