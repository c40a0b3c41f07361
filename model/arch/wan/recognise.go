// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"strconv"
	"strings"

	"github.com/distorch/distorch/model/arch"
)

// Markers returns the head's modulation under ComfyUI's names, and the blocks' modulation under diffusers'.
func (Family) Markers() []string {
	return []string{"head.modulation", "condition_embedder.time_proj.weight"}
}

// Claims reports whether a marker exists, which no other family has. It matches a prefix, because a quantised
// layer has other tensors.
func (Family) Claims(own map[string]arch.Tensor) bool {
	if _, ok := own["head.modulation"]; ok {
		return true
	}
	return arch.HasPrefix(own, "condition_embedder.time_proj.")
}

// runs ends the error message for an unsupported related model.
const runs = "of WAN the models that make videos of text, pictures, control videos and a camera's path are supported"

// relatives lists models that are built on WAN, each with a tensor prefix that identifies it.
func relatives() [][2]string {
	return [][2]string{
		{"casual_audio_encoder.", "WAN S2V"},
		{"audio_proj.", "HuMo"},
		{"face_adapter.", "WAN Animate"},
		{"patch_embedding_mask.", "SCAIL"},
		{"patch_embedding_pose.", "SCAIL"},
		{"patch_embedding_global.", "WanDancer"},
	}
}

// Recognise reads the hyper-parameters from shapes and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	if err := arch.RefuseRelatives(file.Tensors, relatives(), runs); err != nil {
		return nil, err
	}
	config := file.TransformerConfig()
	if err := refuseOtherClass(config); err != nil {
		return nil, err
	}
	file = file.RestoreLeadingOne(ownNames().positions, 3)
	_, ok := file.Tensors["head.modulation"]
	r, f, err := arch.FitNamed(family, file, nil, !ok, ownNames(), diffusersNames(), family.model)
	if err != nil {
		return nil, err
	}
	if err := f.checkConfig(config); err != nil {
		return nil, err
	}
	r.Variant = f.variant()
	return r, nil
}

// variant returns the model's display name. The text-to-video models of 2.1 and 2.2 have the same shapes. So do
// image-to-video and Fun's inpaint models.
func (f Model) variant() string {
	version := " 2.2"
	if f.Image > 0 {
		version = " 2.1"
	}
	switch latents, _ := f.beside(); {
	case f.Causal:
		return title + " causal"
	case f.Control > 0:
		return title + " VACE"
	case f.Camera > 0:
		return title + version + " Fun camera"
	case latents > 1:
		return title + version + " Fun control"
	case f.Channels == channels5B:
		return title + " 2.2 5B"
	case f.Positions:
		return title + " 2.1 first and last frame to video"
	case f.Concat > 0:
		return title + version + " image to video"
	case f.Reference > 0:
		return title + " reference to video"
	}
	return title + " text to video"
}

// names lists the tensors whose shapes determine the hyper-parameters.
type names struct{ patches, text, mlp, head, image, positions, blocks string }

func ownNames() names {
	return names{
		patches: "patch_embedding.weight", text: "text_embedding.0.weight", mlp: "blocks.0.ffn.0.weight", head: "head.head.weight",
		image: "img_emb.proj.1.weight", positions: "img_emb.emb_pos", blocks: "blocks.",
	}
}

func diffusersNames() names {
	return names{
		patches: "patch_embedding.weight", text: "condition_embedder.text_embedder.linear_1.weight", mlp: "blocks.0.ffn.net.0.proj.weight", head: "proj_out.weight",
		image: "condition_embedder.image_embedder.ff.net.0.proj.weight", positions: "condition_embedder.image_embedder.pos_embed", blocks: "blocks.",
	}
}

func (family Family) model(file arch.File, n names) (f Model, err error) {
	read := file.Extents(family, &err)
	patches := read(n.patches, len(kernel(1, 1)))
	f.Hidden = patches[0]
	f.Context, f.MLP, f.Channels = read(n.text, 2)[1], read(n.mlp, 2)[0], read(n.head, 2)[0]/(patch*patch)
	if _, ok := file.Tensors[n.image]; ok {
		f.Image, f.ImageRows = read(n.image, 2)[1], imageRows
	}
	if _, ok := file.Tensors[n.positions]; ok {
		f.Positions, f.ImageRows = true, read(n.positions, 3)[1]
	}
	if err != nil {
		return f, err
	}
	if f.Channels < 1 {
		return f, arch.Malformed("tensor-shape", "tensor %s is %v, must have rows for each of %d cells of a patch", n.head, file.Tensors[n.head].Shape, patch*patch)
	}
	if f.Concat = patches[1] - f.Channels; f.Concat < 0 {
		return f, arch.Malformed("tensor-shape", "tensor %s takes %d channels, fewer than the %d that the model makes", n.patches, patches[1], f.Channels)
	}
	if f.Heads, err = heads(file, f.Hidden); err != nil {
		return f, err
	}
	if f.Blocks, err = file.Blocks(family, n.blocks); err != nil {
		return f, err
	}
	if err := family.guided(file, &f); err != nil {
		return f, err
	}
	f.Causal = file.TransformerConfig()["causal_ar"] == true
	return f, f.refuse()
}

// guided reads the hyper-parameters for references, camera paths and control videos. Their tensors have the same
// names in all files.
func (family Family) guided(file arch.File, f *Model) (err error) {
	read := file.Extents(family, &err)
	has := func(name string) bool { _, ok := file.Tensors[name]; return ok }
	const control, reference, camera = "vace_patch_embedding.weight", "ref_conv.weight", "control_adapter.conv.weight"
	if has(reference) {
		f.Reference = read(reference, 4)[1]
	}
	if has(camera) {
		f.Camera = read(camera, 4)[1] / unshuffled
	}
	if has(control) {
		f.Control = read(control, len(kernel(1, 1)))[1]
		if err == nil {
			f.Controls, err = file.Blocks(family, "vace_blocks.")
		}
	}
	return err
}

// refuse returns an error for a well-formed model that no client can run.
func (f Model) refuse() error {
	kinds := 0
	for _, n := range []int64{f.Control, f.Camera, f.Reference} {
		if n > 0 {
			kinds++
		}
	}
	if _, ok := f.beside(); !ok {
		return arch.Unsupported("variant", "the model takes %d channels beside the noise; known are one or two latents of %d, with and without a mask of %d", f.Concat, f.Channels, maskChannels)
	}
	switch {
	case kinds > 1, f.Control > 0 && f.Concat+f.Image > 0, f.Channels == channels5B && f.Control+f.Camera > 0:
		return arch.Unsupported("variant", "the file has parts of several kinds of WAN models: control videos, a camera's path, a reference or a picture")
	case f.Control > 0 && (f.Controls > maxControlBlocks || f.Blocks%f.Controls != 0):
		return arch.Unsupported("variant", "%d blocks for control videos do not spread evenly over %d blocks, or are more than %d", f.Controls, f.Blocks, maxControlBlocks)
	}
	return f.refuseCausal()
}

// imageRows is the number of feature rows that CLIP produces for an image.
const imageRows = 257

// heads returns the number of heads from the metadata. By default, a head has 128 elements.
func heads(file arch.File, d int64) (int64, error) {
	const size = 128
	text, ok := file.Metadata["num_heads"]
	if !ok {
		if d%size != 0 {
			return 0, arch.Malformed("heads", "hidden size %d is no multiple of %d: add the metadata key num_heads with the number of heads", d, size)
		}
		return d / size, nil
	}
	n, err := strconv.ParseInt(strings.TrimSpace(text), 10, 32)
	if err != nil || n < 1 || d%n != 0 || d/n < 6 || d/n%2 != 0 {
		return 0, arch.Malformed("heads", "metadata num_heads %s must be a number of heads of an even size, at least 6, that hidden size %d has", arch.Quote(text), d)
	}
	return n, nil
}
