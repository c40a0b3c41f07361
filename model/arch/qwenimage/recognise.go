// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package qwenimage

import (
	"maps"

	"github.com/distorch/distorch/model/arch"
)

// cleanReferences is an empty tensor in ComfyUI's files of models that take their
// references at noise level 0.
const cleanReferences = "__index_timestep_zero__"

// layered is a weight that only Qwen-Image-Layered has.
const layered = "time_text_embed.addition_t_embedding.weight"

// Markers returns the norm of the text features.
func (Family) Markers() []string { return []string{"txt_norm.weight"} }

// Claims applies ComfyUI's test and also requires this family's blocks.
func (Family) Claims(own map[string]arch.Tensor) bool {
	if _, ok := own["txt_norm.weight"]; !ok {
		return false
	}
	return arch.HasPrefix(own, "transformer_blocks.")
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them. ComfyUI and diffusers have the same names.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	if _, ok := file.Tensors[layered]; ok {
		return nil, arch.Unsupported("variant", "this is Qwen-Image-Layered; %s and %s-Edit run", title, title)
	}
	f, err := family.model(file)
	if err != nil {
		return nil, err
	}
	variant := title
	if _, f.CleanReferences = file.Tensors[cleanReferences]; f.CleanReferences {
		variant = title + "-Edit 2511"
		file.Tensors = maps.Clone(file.Tensors)
		delete(file.Tensors, cleanReferences)
	}
	r, err := file.Fit(family, f)
	if err != nil {
		return nil, err
	}
	r.Variant = variant
	return r, nil
}

func (family Family) model(file arch.File) (f Model, err error) {
	read := file.Extents(family, &err)
	img, out := read("img_in.weight", 2), read("proj_out.weight", 2)
	f.Hidden, f.Channels = img[0], out[0]/(patch*patch)
	f.Context, f.MLP = read("txt_in.weight", 2)[1], read("transformer_blocks.0.img_mlp.net.0.proj.weight", 2)[0]
	head := read("transformer_blocks.0.attn.norm_q.weight", 1)[0]
	switch {
	case err != nil:
		return f, err
	case out[0] != arch.WAN21Channels*patch*patch:
		return f, arch.Unsupported("variant", "a relative of %s whose proj_out gives %d features: must be %d, for latents of %d channels", title, out[0], arch.WAN21Channels*patch*patch, arch.WAN21Channels)
	case img[1] != out[0]:
		return f, arch.Unsupported("variant", "a %s whose img_in takes %d features and whose proj_out gives %d: must be as many", title, img[1], out[0])
	case f.Hidden%head != 0:
		return f, arch.Malformed("heads", "head size %d (length of norm_q) does not divide the hidden size %d", head, f.Hidden)
	}
	f.Heads = f.Hidden / head
	if f.Blocks, err = file.Blocks(family, "transformer_blocks."); err != nil {
		return f, err
	}
	f.Axes, err = file.Axes(head, 16, 56, 56)
	return f, err
}

// Names returns no aliases, because diffusers uses the graph's names.
func (f Model) Names() arch.Names { return arch.Names{} }
