// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package hunyuan

import (
	"github.com/distorch/distorch/model/arch"
)

// Markers returns a norm of the text refiner under two names: ComfyUI's and Tencent's, and diffusers'.
func (Family) Markers() []string {
	return []string{"txt_in.individual_token_refiner.blocks.0.norm1.weight", "context_embedder.token_refiner.refiner_blocks.0.norm1.weight"}
}

// Claims reports whether the tensors belong to this family, by ComfyUI's test.
func (family Family) Claims(own map[string]arch.Tensor) bool {
	for _, marker := range family.Markers() {
		if _, ok := own[marker]; ok {
			return true
		}
	}
	return false
}

// relatives lists other models with the same text refiner, each with a tensor prefix that identifies it.
func relatives() [][2]string {
	return [][2]string{
		{"vision_in.", "HunyuanVideo 1.5"},
		{"image_embedder.", "HunyuanVideo 1.5"},
		{"cond_type_embed", "HunyuanVideo 1.5"},
		{"byt5_in.", "HunyuanImage 2.1"},
		{"context_embedder_2.", "HunyuanImage 2.1"},
		{"time_r_in.", "HunyuanImage 2.1, distilled"},
		{"clean_x_embedder.", "FramePack"},
		{"image_projection.", "FramePack"},
	}
}

// Recognise reads the hyper-parameters from shapes and checks every tensor against
// them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	if err := arch.RefuseRelatives(file.Tensors, relatives(), title+" runs"); err != nil {
		return nil, err
	}
	file, sources := file.RenameEach(ownName)
	_, ok := file.Tensors["x_embedder.proj.weight"]
	r, f, err := arch.FitNamed(family, file, sources, ok, ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	r.Variant = f.variant()
	return r, nil
}

// variant returns the model's display name. The second image-to-video model has the shapes of the text-to-video
// model.
func (f Model) variant() string {
	switch f.Concat {
	case 0:
		return title
	case channelsBeside:
		return title + " image to video"
	}
	return "SkyReels image to video"
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ img, txt, vector, mlp, norm, last, guidance, double, single string }

func ownNames() names {
	return names{
		img: "img_in.proj.weight", txt: "txt_in.input_embedder.weight", vector: "vector_in.in_layer.weight", mlp: "double_blocks.0.img_mlp.0.weight",
		norm: "double_blocks.0.img_attn.norm.query_norm.scale", last: "final_layer.linear.weight", guidance: "guidance_in.in_layer.weight",
		double: "double_blocks.", single: "single_blocks.",
	}
}

func diffusersNames() names {
	return names{
		img: "x_embedder.proj.weight", txt: "context_embedder.proj_in.weight", vector: "time_text_embed.text_embedder.linear_1.weight", mlp: "transformer_blocks.0.ff.net.0.proj.weight",
		norm: "transformer_blocks.0.attn.norm_q.weight", last: "proj_out.weight", guidance: "time_text_embed.guidance_embedder.linear_1.weight",
		double: "transformer_blocks.", single: "single_transformer_blocks.",
	}
}

func (family Family) model(file arch.File, n names) (f Model, err error) {
	if t, ok := file.Tensors[n.img]; ok && len(t.Shape) > 1 && !patches(t.Shape[2:]) {
		return f, arch.Unsupported("variant", "a relative of %s whose %s is %v: must be [width,channels,1,%d,%[4]d]", title, n.img, t.Shape, patch)
	}
	read := file.Extents(family, &err)
	img := read(n.img, len(kernel(1, 1)))
	f.Hidden, f.Channels = img[0], read(n.last, 2)[0]/(patch*patch)
	f.Context, f.Vector, f.MLP = read(n.txt, 2)[1], read(n.vector, 2)[1], read(n.mlp, 2)[0]
	head := read(n.norm, 1)[0]
	switch {
	case err != nil:
		return f, err
	case img[1] < f.Channels:
		return f, arch.Malformed("tensor-shape", "tensor %s takes %d channels, fewer than the %d that the model makes", n.img, img[1], f.Channels)
	case f.Hidden%head != 0:
		return f, arch.Malformed("heads", "head size %d (length of query_norm) does not divide the hidden size %d", head, f.Hidden)
	}
	f.Heads, f.Concat = f.Hidden/head, img[1]-f.Channels
	_, f.Guidance = file.Tensors[n.guidance]
	if f.Double, err = file.Blocks(family, n.double); err != nil {
		return f, err
	}
	if arch.HasPrefix(file.Tensors, n.single) {
		if f.Single, err = file.Blocks(family, n.single); err != nil {
			return f, err
		}
	}
	f.Axes, err = file.Axes(head, 16, 56, 56)
	return f, err
}
