// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/internal/taehv"
)

// TAEHV is the family that decodes the latents of streams. It is deployed like a diffusion model, but it
// cannot be sampled.
const TAEHV = taehv.Name

// PublishedTAEHV returns the sizes of the published decoder for latents of 16 or 48 channels.
func PublishedTAEHV(channels int64) arch.Params { return taehv.ForChannels(channels) }

// withDecoder returns the diffusion families and TAEHV.
func withDecoder() arch.Known {
	k := known()
	k.Families = append(k.Families, taehv.Family{})
	return k
}
