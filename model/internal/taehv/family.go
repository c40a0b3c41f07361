// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package taehv defines the decoder of TAEHV, a tiny video autoencoder, for the latents of WAN.
//
// model/families imports it. Clients use model/taehv.
//
// A file is detected by the names of its first memory block and its last layer. Its encoder is ignored.
package taehv

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/tensor"
)

// Name is the family's name.
const Name = "taehv"

const wan22Channels = 48

// Model holds the hyper-parameters of a decoder.
type Model struct {
	Channels int64   `json:"channels"` // of the latent
	Widths   []int64 `json:"widths"`   // of the three levels and of the last layer
	Patch    int64   `json:"patch"`    // side of the square of pixels that the last layer computes per position
	// Denormalise is set if the weights take the latents of WAN's VAE. The graph then converts x, which is
	// always in the diffusion model's normalised space.
	Denormalise bool `json:"denormalise"`
}

// ForChannels returns the sizes of taew2_2 for 48 latent channels, and otherwise those of taew2_1.
func ForChannels(channels int64) *Model {
	m := &Model{Channels: channels, Widths: []int64{256, 128, 64, 64}, Patch: 1}
	if channels == wan22Channels {
		m.Patch = 2
	}
	return m
}

// Family is TAEHV.
type Family struct{}

// Name returns "taehv".
func (Family) Name() string { return Name }

// Title returns "TAEHV".
func (Family) Title() string { return "TAEHV" }

// Params reads a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[*Model](values)
}

// Smallest returns taew2_1. All decoders have the same layers.
func (Family) Smallest() arch.Params { return ForChannels(arch.WAN21Channels) }

// Published returns nothing, because the lists of published models offer only diffusion models.
func (Family) Published() []arch.Published { return nil }

// Arch returns "taehv".
func (*Model) Arch() string { return Name }

// Traits returns the format of x. A decoder has no noise levels.
func (m *Model) Traits() arch.Traits {
	return arch.Traits{Latent: m.latent(), Workload: map[string]int64{"frames": m.latent().Frames}}
}

func (m *Model) latent() arch.Latent {
	l := wan.Model{Channels: m.Channels}.Traits().Latent
	l.Pixels = m.Patch << levels
	return l
}

// Names returns no other names.
func (*Model) Names() arch.Names { return arch.Names{} }

// Widen returns an error, because no LoRA widens a decoder.
func (*Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check bounds untrusted hyper-parameters.
func (m *Model) Check() error {
	if len(m.Widths) != levels+1 || min(m.Channels, m.Patch, slices.Min(m.Widths)) < 1 || max(m.Channels, slices.Max(m.Widths)) > arch.MaxWidth || m.Patch > 2 {
		return errors.New("channels, widths or patch are out of range")
	}
	if m.Denormalise && m.latent().Means == nil {
		return errors.New("only latents of 16 or 48 channels have a known VAE space")
	}
	return nil
}
