// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package qwenimage21

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/arch"
)

// Markers returns the tensor that marks this family: the norm of the text features.
func (Family) Markers() []string { return []string{"txt_in.text_norm.weight"} }

// Claims reports whether a file has the text norm and the modulation that all blocks share. It
// matches the modulation by prefix, because a quantised layer has other tensor names.
func (Family) Claims(own map[string]arch.Tensor) bool {
	if _, ok := own["txt_in.text_norm.weight"]; !ok {
		return false
	}
	return arch.HasPrefix(own, "modulation.1.")
}

// Recognise derives the hyper-parameters from the tensor shapes, and checks every tensor against
// them. Files from diffusers use ComfyUI's names, except that the gate and up weights of the
// feed-forward layers are separate tensors, as in GGUF files.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	f, err := family.model(file)
	if err != nil {
		return nil, err
	}
	var sources map[string]arch.Source
	if hasSeparateGate(file) {
		sources = f.Names().Diffusers
		if file, err = file.Rename(title, sources); err != nil {
			return nil, err
		}
	}
	r, err := file.Fit(family, f)
	if err != nil {
		return nil, err
	}
	r.Variant, r.Sources = title, sources
	return r, nil
}

func hasSeparateGate(file arch.File) bool {
	for name := range file.Tensors { // check every block, because the first may be missing
		if strings.HasSuffix(name, ".img_mlp.proj.weight") {
			return true
		}
	}
	return false
}

func (family Family) model(file arch.File) (f Model, err error) {
	read := file.Extents(family, &err)
	img, out := read("img_in.weight", 2), read("proj_out.weight", 2)
	f.Hidden, f.Channels = img[0], img[1]
	f.Context = read("txt_in.text_norm.weight", 1)[0]
	if hasSeparateGate(file) {
		f.MLP = read("transformer_blocks.0.img_mlp.proj.weight", 2)[0]
	} else {
		f.MLP = read("transformer_blocks.0.img_mlp.gate_up.weight", 2)[0] / 2
	}
	head := read("transformer_blocks.0.attn.norm_q.weight", 1)[0]
	switch {
	case err != nil:
		return f, err
	case out[0] != f.Channels:
		return f, arch.Unsupported("variant", "a %s whose img_in takes %d channels and whose proj_out gives %d: must be as many", title, f.Channels, out[0])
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

// Names maps each gate_up weight to the separate gate and up tensors. LoRAs use those names too.
func (f Model) Names() arch.Names {
	out := map[string]arch.Source{}
	for i := range f.Blocks {
		mlp := fmt.Sprintf("transformer_blocks.%d.img_mlp.", i)
		out[mlp+"gate_up.weight"] = arch.Source{Slices: []arch.Slice{{Tensor: mlp + "gate_layer.weight", Rows: f.MLP}, {Tensor: mlp + "proj.weight", Rows: f.MLP}}}
	}
	return arch.Names{Diffusers: out}
}
