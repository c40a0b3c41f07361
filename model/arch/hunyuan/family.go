// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package hunyuan defines the HunyuanVideo architecture: text-to-video, both variants of image-to-video, and
// video from a reference.
//
// model/families imports it. Other packages reach the family through that registry.
//
// img_in.proj takes 16 channels for text to video and the second image to video model, 33 for the first image
// to video model, and 32 for SkyReels. Tensor names may be ComfyUI's, Tencent's (also in GGUF files) or
// diffusers'. The text's padding affects only its mean, so it is a separate input.
package hunyuan

import (
	"errors"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "hunyuan_video"
	title = "HunyuanVideo"
)

// Family is HunyuanVideo.
type Family struct{}

// Name returns "hunyuan_video".
func (Family) Name() string { return name }

// Title returns "HunyuanVideo".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a text-to-video model with one double block.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 64, Double: 1, Axes: []int64{8, 12, 12}}
}

// channelsBeside is the number of concat channels of the image-to-video model: the image's latent and a mask.
const channelsBeside = 16 + 1

// Published returns the sizes of Tencent's models. The second image-to-video model, which replaces the first
// frame, has the sizes of the text-to-video model.
func (Family) Published() []arch.Published {
	text := Model{
		Channels: 16, Hidden: 3072, Heads: 24, MLP: 12288, Context: 4096, Vector: 768, Double: 20, Single: 40,
		Axes: []int64{16, 56, 56}, Guidance: true,
	}
	seeing := text
	seeing.Concat, seeing.Guidance = channelsBeside, false
	of := func(name, title string, m Model) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: "Tencent-Hunyuan/HunyuanVideo hyvideo/modules/models.py", Params: m, Branches: 1,
			Workload: map[string]int64{"width": 1280, "height": 720, "frames": 129, "text_tokens": 256},
		}
	}
	return []arch.Published{of("hunyuan-video", title, text), of("hunyuan-video-i2v", title+" image to video", seeing)}
}

// Traits returns the latents of HunyuanVideo's VAE, and the noise levels of ModelSamplingDiscreteFlow at shift 7
// (ComfyUI comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	t := arch.Traits{
		Latent:     arch.Latent{Channels: f.Channels, Scale: 0.476986, Pixels: pixels, Frames: frames},
		Heads:      f.Heads,
		Shift:      7,
		Levels:     func(shift float64) *sampling.Levels { return sampling.DiscreteFlowLevels(shift, 1000) },
		Concat:     arch.ConcatInput{Channels: f.Concat},
		Unpadded:   true,
		AnyPooled:  true,
		Companions: arch.Companions{Type: "hunyuan_video", Encoders: []string{"clip_l", "llava_llama3"}, VAE: "hunyuan_video", Rate: 24},
		Workload:   map[string]int64{"frames": 129, "text_tokens": 256},
		UNetConfig: map[string]int64{"num_heads": f.Heads, "vec_in_dim": f.Vector},
	}
	if f.Concat == channelsBeside {
		t.Concat.Mask, t.Concat.LatentMask, t.Concat.MaskLast = given, true, true
	}
	if f.refs() > 0 {
		t.References = arch.References{Max: f.refs(), Methods: []string{"index"}, Fallback: "index"}
	}
	return t
}

// given inverts a denoising mask, so that it is 1 where the image's latent is supplied (ComfyUI
// comfy/model_base.py HunyuanVideoI2V).
func given(mask []float32, _, _, _ int) []float32 {
	out := make([]float32, len(mask))
	for i, v := range mask {
		out[i] = 1 - v
	}
	return out
}

// Widen returns an error, because no LoRA widens a layer of HunyuanVideo.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 1 || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Hidden%f.Heads != 0 || f.Double < 1 || f.Single < 0 || f.Double > arch.MaxBlocks || f.Single > arch.MaxBlocks {
		return errors.New("its width, heads or numbers of blocks are of no model")
	}
	if f.Channels < 1 || f.Channels > arch.MaxWidth || f.Concat < 0 || f.Concat > arch.MaxWidth || f.Context < 1 || f.Context > arch.MaxWidth {
		return errors.New("its channels or text features are of no model")
	}
	return nil
}
