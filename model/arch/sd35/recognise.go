// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sd35

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns a block's weight under ComfyUI's names, and the learned positions under diffusers'. ComfyUI's
// name for the positions also occurs in other models.
func (Family) Markers() []string {
	return []string{"joint_blocks.0.context_block.attn.qkv.weight", "pos_embed.pos_embed"}
}

// Claims reports whether there are learned positions and two-stream blocks.
func (Family) Claims(own map[string]arch.Tensor) bool {
	blocks := "joint_blocks."
	if _, ok := own["pos_embed"]; !ok {
		if _, ok := own["pos_embed.pos_embed"]; !ok || arch.HasPrefix(own, "controlnet_") {
			return false
		}
		blocks = "transformer_blocks.0.attn.add_q_proj."
	}
	return arch.HasPrefix(own, blocks)
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	file = file.RestoreLeadingOne(ownNames().positions, 3)
	_, ok := file.Tensors["pos_embed"]
	r, f, err := arch.FitNamed(family, file, nil, !ok, ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	r.Variant = title + " large"
	if f.Dual > 0 {
		r.Variant = title + " medium"
	}
	return r, nil
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ patches, positions, text, pooled, blocks, norm, dual string }

func ownNames() names {
	return names{
		patches: "x_embedder.proj.weight", positions: "pos_embed", text: "context_embedder.weight", pooled: "y_embedder.mlp.0.weight",
		blocks: "joint_blocks.", norm: "x_block.attn.ln_q.weight", dual: "x_block.attn2.ln_q.weight",
	}
}

func diffusersNames() names {
	return names{
		patches: "pos_embed.proj.weight", positions: "pos_embed.pos_embed", text: "context_embedder.weight", pooled: "time_text_embed.text_embedder.linear_1.weight",
		blocks: "transformer_blocks.", norm: "attn.norm_q.weight", dual: "attn2.norm_q.weight",
	}
}

func (family Family) model(file arch.File, n names) (f Model, err error) {
	if arch.HasPrefix(file.Tensors, "context_processor.") {
		return f, arch.Unsupported("variant", "this is a relative of %s that refines its text first; %[1]s large and medium run", title)
	}
	read := file.Extents(family, &err)
	patches := read(n.patches, len(kernel(1, 1)))
	f.Hidden, f.Channels = patches[0], patches[1]
	f.Context, f.Pooled = read(n.text, 2)[1], read(n.pooled, 2)[1]
	if err != nil {
		return f, err
	}
	if f.Hidden%headSize != 0 || f.Hidden < 2*headSize {
		return f, arch.Malformed("heads", "tensor %s makes %d features: must be a multiple of %d", n.patches, f.Hidden, headSize)
	}
	if f.Grid, err = grid(n.positions, file.Tensors[n.positions].Shape, f.Hidden); err != nil {
		return f, err
	}
	blocks, err := file.Blocks(family, n.blocks)
	if err != nil {
		return f, err
	}
	if blocks != f.blocks() {
		return f, arch.Malformed("block-gap", "%s of width %d has %d %s*, the file has %d", title, f.Hidden, f.blocks(), n.blocks, blocks)
	}
	if _, ok := file.Tensors[n.blocks+"0."+n.norm]; !ok {
		return f, arch.Unsupported("variant", "this is Stable Diffusion 3, whose queries and keys are not normalised; %s large and medium run", title)
	}
	f.Dual, err = dual(file, n, blocks)
	return f, err
}

// grid returns the side length n of the learned positions [1,n²,D].
func grid(name string, s tensor.Shape, d int64) (int64, error) {
	if len(s) == 3 && s[0] == 1 && s[2] == d {
		for n := int64(1); n <= maxGrid && n*n <= s[1]; n++ {
			if n*n == s[1] {
				return n, nil
			}
		}
	}
	return 0, arch.Malformed("tensor-shape", "tensor %s is %v, must be [1,n²,%d] for a grid of n rows and columns, at most %d", name, s, d, maxGrid)
}

// dual counts the blocks with a second attention. They must be the first blocks.
func dual(file arch.File, n names, blocks int64) (count int64, err error) {
	for i := range blocks {
		if _, ok := file.Tensors[fmt.Sprintf("%s%d.%s", n.blocks, i, n.dual)]; !ok {
			continue
		}
		if i != count || i == blocks-1 {
			return 0, arch.Unsupported("variant", "a relative of %s with a second attention in %s%d: the first blocks may have one, and not the last", title, n.blocks, i)
		}
		count++
	}
	return count, nil
}

// kernel returns the shape of the patch embedding's weight in files.
func kernel(d, channels int64) tensor.Shape { return tensor.Shape{d, channels, patch, patch} }

// Names returns diffusers' names for the weights.
func (f Model) Names() arch.Names {
	return arch.Names{
		Diffusers: f.diffusers(),
		Shapes:    map[string]tensor.Shape{"x_embedder.proj.weight": kernel(f.Hidden, f.Channels), "pos_embed": {1, f.Grid * f.Grid, f.Hidden}},
	}
}

// diffusers returns the source of every weight in a file with diffusers' names (transformer_sd3.py).
func (f Model) diffusers() arch.Sources {
	out, d := arch.Sources{}, f.Hidden
	part := func(tensor string, rows int64) arch.Slice { return arch.Slice{Tensor: tensor, Rows: rows} }
	norm := func(name, from string) {
		out[name+".weight"] = arch.Source{Slices: []arch.Slice{part(from+".weight", headSize)}}
	}
	out["pos_embed"] = arch.Source{Slices: []arch.Slice{part("pos_embed.pos_embed", 1)}}
	out.Layer("x_embedder.proj", part("pos_embed.proj", d))
	out.Layer("context_embedder", part("context_embedder", d))
	for to, from := range map[string]string{"t_embedder": "timestep_embedder", "y_embedder": "text_embedder"} {
		out.Layer(to+".mlp.0", part("time_text_embed."+from+".linear_1", d))
		out.Layer(to+".mlp.2", part("time_text_embed."+from+".linear_2", d))
	}
	for i := range f.blocks() {
		from, last := fmt.Sprintf("transformer_blocks.%d.", i), i == f.blocks()-1
		x, text := fmt.Sprintf("joint_blocks.%d.x_block.", i), fmt.Sprintf("joint_blocks.%d.context_block.", i)
		attention := func(to, from, q, k, v, normQ, normK string) {
			out.Layer(to+"qkv", part(from+q, d), part(from+k, d), part(from+v, d))
			norm(to+"ln_q", from+normQ)
			norm(to+"ln_k", from+normK)
		}
		feed := func(to, from string) {
			out.Layer(to+"mlp.fc1", part(from+".net.0.proj", wider*d))
			out.Layer(to+"mlp.fc2", part(from+".net.2", d))
		}
		attention(x+"attn.", from+"attn.", "to_q", "to_k", "to_v", "norm_q", "norm_k")
		attention(text+"attn.", from+"attn.", "add_q_proj", "add_k_proj", "add_v_proj", "norm_added_q", "norm_added_k")
		out.Layer(x+"attn.proj", part(from+"attn.to_out.0", d))
		feed(x, from+"ff")
		chunks := int64(6)
		if i < f.Dual {
			chunks = 9
			attention(x+"attn2.", from+"attn2.", "to_q", "to_k", "to_v", "norm_q", "norm_k")
			out.Layer(x+"attn2.proj", part(from+"attn2.to_out.0", d))
		}
		out.Layer(x+"adaLN_modulation.1", part(from+"norm1.linear", chunks*d))
		if last {
			out.Swapped(text+"adaLN_modulation.1", from+"norm1_context.linear", d)
			continue
		}
		out.Layer(text+"adaLN_modulation.1", part(from+"norm1_context.linear", 6*d))
		out.Layer(text+"attn.proj", part(from+"attn.to_add_out", d))
		feed(text, from+"ff_context")
	}
	out.Swapped("final_layer.adaLN_modulation.1", "norm_out.linear", d)
	out.Layer("final_layer.linear", part("proj_out", f.Channels*patch*patch))
	return out
}
