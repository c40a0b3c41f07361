// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
)

// Traits returns the latents of BFL's VAE, and the noise levels of ModelSamplingFlux at mu 1.15 for every
// resolution. schnell, which takes no guidance, was trained without a shift.
func (f Model) Traits() arch.Traits {
	t := arch.Traits{
		Latent: arch.Latent{Channels: f.Channels, Scale: 0.3611, Shift: 0.1159, Pixels: pixels},
		Heads:  f.Heads,
		Shift:  1.15,
		Levels: sampling.ExponentialLevels,
		Concat: arch.ConcatInput{Channels: f.Concat},

		AnyPooled: true,

		Companions: arch.Companions{Type: "flux", Encoders: []string{"clip_l", "t5xxl"}, VAE: "ae"},
		UNetConfig: map[string]int64{
			"hidden_size": f.Hidden, "num_heads": f.Heads, "in_channels": f.Channels + f.Concat, "out_channels": f.Channels,
			"context_in_dim": f.Context, "vec_in_dim": f.Vector,
		},
	}
	if !f.Guidance {
		t.Levels = func(float64) *sampling.Levels { return sampling.DiscreteFlowLevels(1, 1) }
	}
	if f.Concat > f.Channels {
		t.Concat.Mask = sampling.FluxMaskChannels
	}
	if n := f.references(); n > 0 {
		t.References = arch.References{
			Max: n, Methods: []string{RefOffset: "offset", RefIndex: "index", RefUXO: "uxo"},
			Fallback: "offset", Unsupported: []string{"index_timestep_zero"},
		}
	}
	return t
}

// Names returns diffusers' names and the rows of q, k and v in a single block's first linear (ComfyUI
// comfy/lora.py, linear1_qkv). It also names the input layer, which BFL's control LoRAs widen without declaring
// it.
func (f Model) Names() arch.Names {
	n := arch.Names{Diffusers: f.diffusers(), Parts: map[string]arch.Slice{}, Widened: "img_in"}
	for i := range f.Single {
		linear := fmt.Sprintf("single_blocks.%d.linear1", i)
		n.Parts[linear+"_qkv"] = arch.Slice{Tensor: linear + ".weight", Rows: 3 * f.Hidden}
	}
	return n
}
