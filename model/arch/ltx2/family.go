// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ltx2 defines the architecture of LTX-2, 2.3 and 2.5, which generate video with audio.
//
// model/families imports it. Other packages reach the family through that registry.
//
// LTX-2 has caption_projection and tables of six rows. 2.3 has prompt_scale_shift_table and gates for each
// head. 2.5 also has keyframes_abs_pos_embedding, and no bias in the video's feed-forward layers.
package ltx2

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "ltx2"
	title = "LTX-2"
)

// Family is LTX-2.
type Family struct{}

// Name returns "ltx2".
func (Family) Name() string { return name }

// Title returns "LTX-2".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a model with one block and no connectors.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, AudioHidden: 32, AudioHeads: 2, Blocks: 1}
}

// Published returns the sizes of Lightricks' models.
func (Family) Published() []arch.Published {
	first := Model{
		Channels: 128, Hidden: 4096, Heads: 32, AudioHidden: 2048, AudioHeads: 32, Blocks: 48, Caption: 3840,
		Video: Connector{Width: 3840, Heads: 30, Layers: 2}, Audio: Connector{Width: 3840, Heads: 30, Layers: 2},
	}
	later := first
	later.Caption, later.TextModulated, later.Gated = 0, true, true
	later.Video, later.Audio = Connector{Width: 4096, Heads: 32, Layers: 8, Gated: true}, Connector{Width: 2048, Heads: 32, Layers: 8, Gated: true}
	last := later
	last.Unbiased, last.Keyframes = true, true
	of := func(name, title string, m Model) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: "Lightricks/LTX-2", Params: m, Branches: 2,
			Workload: map[string]int64{"width": 1280, "height": 704, "frames": 121, "text_tokens": 512},
		}
	}
	return []arch.Published{of("ltx-2", "LTX-2", first), of("ltx-2.3", "LTX-2.3", later), of("ltx-2.5", "LTX-2.5", last)}
}

// Traits returns unscaled latents, and the noise levels of ModelSamplingFlux at shift 2.37 (ComfyUI
// comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	t := arch.Traits{
		Latent:       arch.Latent{Channels: f.Channels, Scale: 1, Pixels: cell, Frames: frames},
		Step:         step(),
		JointLatents: together,
		Heads:        f.Heads,
		Shift:        2.37,
		Levels:       sampling.ExponentialLevels,
		Workload:     map[string]int64{"frames": 121},
		UNetConfig: map[string]int64{
			"in_channels": f.Channels, "num_layers": f.Blocks, "cross_attention_dim": f.Hidden, "audio_cross_attention_dim": f.AudioHidden,
			"num_attention_heads": f.Heads, "attention_head_dim": f.Hidden / f.Heads, "audio_num_attention_heads": f.AudioHeads, "audio_attention_head_dim": f.AudioHidden / f.AudioHeads,
			"caption_channels": f.Hidden, "caption_proj_before_connector": 1, "caption_projection_first_linear": 0,
			"cross_attention_adaln": number(f.TextModulated), "apply_gated_attention": number(f.Gated), "ff_bias": number(!f.Unbiased), "connector_num_layers": f.Video.Layers,
		},
	}
	if f.Caption > 0 {
		t.UNetConfig["caption_channels"], t.UNetConfig["caption_proj_before_connector"] = f.Caption, 0
	}
	t.ConnectedWidth = f.connectedWidth()
	if f.Video.Layers > 0 || f.Caption > 0 { // 2.0's two kinds of text differ in width, so the wrong one is noticed
		t.PrepareMethods = []string{"preprocess_text_embeds"}
	}
	return t
}

func number(b bool) int64 {
	if b {
		return 1
	}
	return 0
}

// together returns the shape of the audio latent. It has 25 steps per second, for a video of 25 frames per second.
func together(frames int) []tensor.Shape {
	return []tensor.Shape{{1, soundChannels, int64(frames), soundBins}}
}

// Widen returns an error, because no LoRA widens a layer of LTX-2.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	sound := func(width, heads int64) bool {
		return heads >= 1 && width >= 6 && width <= arch.MaxWidth && width%heads == 0 && width/heads%2 == 0
	}
	if !sound(f.Hidden, f.Heads) || !sound(f.AudioHidden, f.AudioHeads) || f.Blocks < 1 || f.Blocks > ring {
		return errors.New("its widths, heads or number of blocks are of no model")
	}
	if f.Channels < 1 || f.Channels > arch.MaxWidth || f.Caption < 0 || f.Caption > arch.MaxWidth {
		return errors.New("its channels or text features are of no model")
	}
	for _, c := range []Connector{f.Video, f.Audio} {
		if c.Layers < 0 || c.Layers > 64 || (c.Layers > 0) != (f.Video.Layers > 0) || c.Layers > 0 && !sound(c.Width, c.Heads) {
			return errors.New("its connectors are of no model")
		}
	}
	return nil
}
