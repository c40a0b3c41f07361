// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package taehv

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// spaceKey is the metadata key that names the latents that the weights take: "model" or "vae".
const spaceKey = "latent_space"

// Markers returns nothing, so that a decoder inside a checkpoint is never taken for its model.
func (Family) Markers() []string { return nil }

// Claims reports whether the tensors are those of a TAEHV.
func (Family) Claims(own map[string]arch.Tensor) bool {
	return own["decoder.22.bias"].Shape != nil && own["decoder.3.conv.4.weight"].Shape != nil
}

// Recognise reads the widths from the shapes.
func (f Family) Recognise(file arch.File) (*arch.Recognised, error) {
	var err error
	shape := file.Extents(f, &err)
	m := &Model{Channels: shape("decoder.1.weight", 4)[1], Patch: 1}
	for _, layer := range []string{"1", "8", "14", "20"} {
		m.Widths = append(m.Widths, shape("decoder."+layer+".weight", 4)[0])
	}
	if shape("decoder.22.bias", 1)[0] > 3 {
		m.Patch = 2
	}
	if err != nil {
		return nil, err
	}
	// These have another activation, or another number of frames per latent frame.
	if i := slices.Index([]int64{24, 32, 128}, m.Channels); i >= 0 {
		return nil, refuse("the TAEHV of " + []string{"MiniMax H3", "HunyuanVideo 1.5", "LTX-2"}[i])
	}
	if err := m.readLatentSpace(file); err != nil {
		return nil, err
	}
	r, err := file.Fit(f, m)
	if err != nil {
		return nil, err
	}
	for _, name := range r.Unknown {
		if !strings.HasPrefix(name, "encoder.") {
			return nil, refuse("a TAEHV with the unknown tensor " + arch.Quote(name))
		}
	}
	r.Unknown, r.Variant = nil, "TAEHV decoder"
	if m.Denormalise {
		r.Variant = "LightTAE decoder"
	}
	return r, nil
}

func refuse(what string) error {
	return arch.Unsupported("variant", "this is %s; streams are decoded by taew2_1, taew2_2 or their lighttae versions", what)
}

// readLatentSpace sets Denormalise. taew2_1 takes the diffusion model's latents and lighttaew2_1 the VAE's,
// but their headers differ only in the dtype. ComfyUI also identifies lighttaew2_1 by its dtype.
func (m *Model) readLatentSpace(file arch.File) error {
	space, dtype := file.Metadata[spaceKey], file.Tensors["decoder.1.weight"].DType
	isWAN := m.latent().Means != nil
	isPublished := isWAN && slices.Equal(m.Widths, ForChannels(m.Channels).Widths)
	switch {
	case space == "model", space == "" && (!isPublished || dtype == tensor.F16):
	case space == "vae" && isWAN, space == "" && dtype == tensor.F32:
		m.Denormalise = true
	default:
		return arch.Unsupported("variant", `the latent space of this TAEHV in %v is unknown: use the published file, or set the metadata key %s to "model" (taew) or "vae" (lighttaew, with 16 or 48 channels)`, dtype, spaceKey)
	}
	return nil
}
