// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns a norm of the first block under BFL's name, the newer name and diffusers' name.
func (Family) Markers() []string {
	const norm = "double_blocks.0.img_attn.norm.key_norm."
	return []string{norm + "scale", norm + "weight", "single_transformer_blocks.0.attn.norm_k.weight"}
}

// has reports whether own contains any of the names.
func has(own map[string]arch.Tensor, names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { _, ok := own[name]; return ok })
}

// Claims applies ComfyUI's test and excludes related families. It also looks at biases, because a quantised weight
// may have another name.
func (family Family) Claims(own map[string]arch.Tensor) bool {
	if !(has(own, "img_in.weight", "img_in.bias") && has(own, family.Markers()[:2]...)) && !underDiffusersNames(own) {
		return false
	}
	for name := range own {
		if relative(name) {
			return false
		}
	}
	return true
}

// relative reports whether a tensor name identifies Chroma, HunyuanVideo, FLUX.2 or a ControlNet.
func relative(name string) bool {
	for _, prefix := range []string{
		"distilled_guidance_layer.", "txt_in.individual_token_refiner.", "double_stream_modulation_img.", "controlnet_blocks.", "controlnet_x_embedder.",
	} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return false
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	if err := refuseRelatives(file); err != nil {
		return nil, err
	}
	file, sources := file.RenameNorms()
	type reader = func(arch.File) (Model, error)
	r, f, err := arch.FitNamed(family, file, sources, underDiffusersNames(file.Tensors), family.model, diffusersSizes,
		func(file arch.File, read reader) (Model, error) { return read(file) })
	if err != nil {
		return nil, err
	}
	r.Variant = f.variant()
	return r, nil
}

// refuseRelatives returns an error that names the model, if it has FLUX.1's markers but ComfyUI builds it
// differently (comfy/model_detection.py).
func refuseRelatives(file arch.File) error {
	const longCatText = 3584
	if s := file.Tensors["txt_in.weight"].Shape; len(s) == 2 && s[1] == longCatText && !arch.HasPrefix(file.Tensors, "vector_in.") {
		return arch.Unsupported("variant", "this is LongCat-Image; %s runs", title)
	}
	return arch.RefuseRelatives(file.Tensors, [][2]string{
		{"double_blocks.0.img_mlp.gate_proj.", "Ovis-Image"},
		{"txt_norm.", "a relative of " + title + " that normalises its text (txt_norm)"},
	}, title+" runs")
}

func (family Family) model(file arch.File) (f Model, err error) {
	read := file.Extents(family, &err)
	img := read("img_in.weight", 2)
	f.Hidden = img[0]
	f.Context = read("txt_in.weight", 2)[1]
	f.Vector = read("vector_in.in_layer.weight", 2)[1]
	f.MLP = read("double_blocks.0.img_mlp.0.weight", 2)[0]
	last := read("final_layer.linear.weight", 2)
	head := read("double_blocks.0.img_attn.norm.query_norm.scale", 1)[0]
	if err != nil {
		return f, err
	}
	if err := f.channels(img[1], last[0]); err != nil {
		return f, err
	}
	if f.Hidden%head != 0 {
		return f, arch.Malformed("heads", "head size %d (length of query_norm.scale) does not divide the hidden size %d", head, f.Hidden)
	}
	f.Heads = f.Hidden / head
	_, f.Guidance = file.Tensors["guidance_in.in_layer.weight"]
	if f.Double, err = file.Blocks(family, "double_blocks."); err != nil {
		return f, err
	}
	if f.Single, err = file.Blocks(family, "single_blocks."); err != nil {
		return f, err
	}
	f.Axes, err = file.Axes(head, 16, 56, 56)
	return f, err
}

// variant returns the name of the published model with these shapes. Kontext and Krea have the shapes of dev.
func (f Model) variant() string {
	switch {
	case f.Concat == f.Channels+maskChannels:
		return title + " Fill"
	case f.Concat == f.Channels:
		return title + " Control (Canny, Depth)"
	case f.Guidance:
		return title + " dev"
	}
	return title + " schnell"
}

// channels sets Channels and Concat from the numbers of input and output features.
func (f *Model) channels(in, out int64) error {
	const patch = patch * patch
	if in%patch != 0 || out%patch != 0 {
		return arch.Malformed("tensor-shape", "img_in takes %d and final_layer gives %d features, must be multiples of %d", in, out, patch)
	}
	f.Channels = out / patch
	f.Concat = (in - out) / patch
	switch f.Concat {
	case 0, f.Channels, f.Channels + maskChannels:
		return nil
	}
	return arch.Unsupported("variant", "a FLUX.1 variant whose img_in takes %d features and whose final_layer gives %d: must be as many (dev, schnell, Kontext), %d (Control) or %d (Fill)", in, out, 2*out, 2*out+maskChannels*patch)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 1 || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Double < 1 || f.Single < 1 || f.Double > arch.MaxBlocks || f.Single > arch.MaxBlocks || f.Hidden%f.Heads != 0 {
		return fmt.Errorf("%d wide, %d heads, %d and %d blocks", f.Hidden, f.Heads, f.Double, f.Single)
	}
	return nil
}

// Widen returns the model with a wider input layer. BFL's control LoRAs turn dev into Control in this way.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	if weight != "img_in.weight" || len(to) != 2 || to[0] != f.Hidden {
		return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
	}
	if err := f.channels(to[1], f.Channels*patch*patch); err != nil {
		return nil, err
	}
	return f, nil
}
