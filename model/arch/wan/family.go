// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package wan defines the architecture of WAN 2.1 and 2.2: text-to-video, image-to-video, and video from a
// first and a last frame.
//
// model/families imports it. Other packages reach the family through that registry.
//
// The variants are detected by these tensors:
//
//   - Text to video: patch_embedding takes 16 channels.
//   - Image to video: 36 channels, with img_emb in 2.1 and without it in 2.2. Fun's inpaint models look the
//     same.
//   - First and last frame: img_emb.emb_pos.
//   - 2.2 5B: head.head produces 48 channels.
//   - Fun control: two latents besides the noise, which makes 48 channels, or 52 in 2.2.
//   - Fun camera has control_adapter, a model with a reference has ref_conv, and VACE has vace_blocks.
//
// A causal model has the tensors of text to video, and causal_ar in its metadata.
package wan

import (
	"errors"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
)

const (
	name  = "wan"
	title = "WAN"
)

// Family is WAN.
type Family struct{}

// Name returns "wan".
func (Family) Name() string { return name }

// Title returns "WAN".
func (Family) Title() string { return title }

// Params parses stored hyper-parameters into a Model.
func (Family) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[Model](values)
}

// Smallest returns a text-to-video model with one block.
func (Family) Smallest() arch.Params {
	return Model{Channels: 16, Hidden: 64, Heads: 2, MLP: 128, Context: 64, Blocks: 1}
}

// channelsBeside is the number of concat channels of the image-to-video models: a mask and the image's latent.
const channelsBeside = maskChannels + 16

const maskChannels = 4

// Published returns the sizes of Alibaba's models. The 14B text-to-video model and both experts of WAN 2.2 have
// the same sizes.
func (Family) Published() []arch.Published {
	const text, clip = 4096, 1280
	small := Model{Channels: 16, Hidden: 1536, Heads: 12, MLP: 8960, Context: text, Blocks: 30}
	large := Model{Channels: 16, Hidden: 5120, Heads: 40, MLP: 13824, Context: text, Blocks: 40}
	seeing := large
	seeing.Concat = channelsBeside
	clipped := seeing
	clipped.Image, clipped.ImageRows = clip, imageRows
	both := clipped
	both.Positions, both.ImageRows = true, 2*imageRows
	vace := func(m Model, blocks int64) Model {
		m.Control, m.Controls = 96, blocks
		return m
	}
	fun := large
	fun.Concat = 16 + channelsBeside
	fun.Reference = 16
	filmed := seeing
	filmed.Camera = 24
	five := Model{Channels: channels5B, Hidden: 3072, Heads: 24, MLP: 14336, Context: text, Blocks: 30}
	of := func(name, title, source string, m Model, width, height, frames int64) arch.Published {
		return arch.Published{
			Name: name, Title: title, Source: source, Params: m, Branches: 2,
			Workload: map[string]int64{"width": width, "height": height, "frames": frames, "text_tokens": 512},
		}
	}
	with := func(p arch.Published, word string) arch.Published {
		p.Workload[word] = 1
		return p
	}
	causal := func(name, title, source string, m Model) arch.Published {
		m.Causal = true
		p := of(name, title, source, m, 832, 480, frames)
		maps.Copy(p.Workload, m.usual())
		p.Branches = 1 // distilled to run without guidance
		return p
	}
	const first, second = "Wan-Video/Wan2.1 wan/configs", "Wan-Video/Wan2.2 wan/configs"
	const control, alibaba = "ali-vilab/VACE vace/models/wan/configs", "aigc-apps/VideoX-Fun config/wan2.2"
	return []arch.Published{
		of("wan2.1-14b", "WAN 2.1 14B", first, large, 832, 480, 81),
		of("wan2.1-1.3b", "WAN 2.1 1.3B", first, small, 832, 480, 81),
		of("wan2.1-i2v-14b", "WAN 2.1 image to video 14B", first, clipped, 832, 480, 81),
		of("wan2.1-flf2v-14b", "WAN 2.1 first and last frame to video 14B", first, both, 1280, 720, 81),
		with(of("wan2.1-vace-14b", "WAN 2.1 VACE 14B", control, vace(large, 8), 832, 480, 81), "controls"),
		with(of("wan2.1-vace-1.3b", "WAN 2.1 VACE 1.3B", control, vace(small, 15), 832, 480, 81), "controls"),
		of("wan2.2-14b", "WAN 2.2 14B", second, large, 832, 480, 81),
		of("wan2.2-i2v-14b", "WAN 2.2 image to video 14B", second, seeing, 832, 480, 81),
		of("wan2.2-5b", "WAN 2.2 5B", second, five, 1280, 704, 121),
		with(of("wan2.2-fun-control-14b", "WAN 2.2 Fun control 14B", alibaba, fun, 832, 480, 81), "reference_latent"),
		with(of("wan2.2-fun-camera-14b", "WAN 2.2 Fun camera 14B", alibaba, filmed, 832, 480, 81), "camera_conditions"),
		causal("wan2.1-causal-1.3b", "WAN 2.1 causal 1.3B", first, small),
		causal("wan2.1-causal-14b", "WAN 2.1 causal 14B", first, large),
	}
}

// Traits returns the latents of WAN's VAEs, and the noise levels of ModelSamplingSD3 at shift 8 (ComfyUI
// comfy/supported_models.py).
func (f Model) Traits() arch.Traits {
	unread := []string{"denoise_mask"} // ComfyUI derives the frames' timesteps from it
	if f.Image == 0 {
		unread = append(unread, "clip_fea")
	}
	if f.Reference == 0 {
		unread = append(unread, "reference_latent")
	}
	beside := arch.ConcatInput{Channels: f.Concat}
	latents, _ := f.beside()
	if beside.Latents = latents; f.Concat > latents*f.Channels {
		beside.Mask, beside.LatentMask = given, true
	}
	return arch.Traits{
		Latent:        f.latent(),
		Heads:         f.Heads,
		Shift:         8,
		Levels:        func(shift float64) *sampling.Levels { return sampling.DiscreteFlowLevels(shift, 1000) },
		Concat:        beside,
		Experts:       f.experts(),
		VisualInputs:  f.pictures(),
		IgnoredInputs: unread,
		Companions:    arch.Companions{Type: "wan", Encoders: []string{"umt5"}, VAE: f.vae(), Rate: f.rate()},
		Workload:      f.usual(),
		UNetConfig:    map[string]int64{"num_heads": f.Heads, "text_dim": f.Context},
	}
}

func (f Model) rate() float64 {
	if f.Channels == channels5B {
		return 24
	}
	return 16
}

func (f Model) vae() string {
	if f.Channels == channels5B {
		return "wan2.2"
	}
	return "wan_2.1"
}

// beside returns the number of latents in Concat. Mask channels may precede the last latent. ok is false if Concat
// has any other channels.
func (f Model) beside() (latents int64, ok bool) {
	latents = f.Concat / f.Channels
	rest := f.Concat - latents*f.Channels
	return latents, rest == 0 || rest == maskChannels && latents > 0
}

// usual returns the default workload: a video of the trained length, with one control video. A causal model
// has chunks of one latent frame and a cache of 12.
func (f Model) usual() map[string]int64 {
	if f.Causal {
		return map[string]int64{"frames": frames, sinkDim: 3, windowDim: 9, graph.CachesDim: 1}
	}
	usual := map[string]int64{"frames": 81}
	if f.Channels == channels5B {
		usual["frames"] = 121
	}
	if f.Control > 0 {
		usual["controls"] = 1
	}
	return usual
}

// pictures returns the inputs that are derived from images and videos.
func (f Model) pictures() (out []arch.VisualInput) {
	if f.Reference > 0 {
		out = append(out, arch.VisualInput{Name: "reference_latent", Latents: 1})
	}
	if f.appended() {
		out = append(out, arch.VisualInput{Name: "time_dim_concat", Latents: 1})
	}
	if f.Camera > 0 {
		out = append(out, arch.VisualInput{Name: "camera_conditions"})
	}
	if f.Control > 0 {
		out = append(out, arch.VisualInput{Name: "vace_context", Latents: 2}, arch.VisualInput{Name: "vace_strength", Default: 1})
	}
	return out
}

// given inverts a denoising mask, so that it is 1 where the image's latent is supplied, and repeats it for each
// mask channel (ComfyUI comfy/model_base.py WAN21.concat_cond).
func given(mask []float32, _, _, _ int) []float32 {
	out := make([]float32, len(mask))
	for i, v := range mask {
		out[i] = 1 - v
	}
	return slices.Repeat(out, maskChannels)
}

// Widen returns the model that a control LoRA makes: its patch embedding takes
// further channels beside the noise, as the input concat.
func (f Model) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	const cells = patch * patch
	if weight != ownNames().patches || len(to) != 2 || to[0] != f.Hidden || to[1]%cells != 0 || to[1]/cells < f.Channels+f.Concat {
		return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
	}
	f.Concat = to[1]/cells - f.Channels
	if err := f.Check(); err != nil {
		return nil, err
	}
	return f, nil
}

// Check validates hyper-parameters from an untrusted source.
func (f Model) Check() error {
	if f.Hidden < 1 || f.Heads < 1 || f.Hidden > arch.MaxWidth || f.Blocks < 1 || f.Blocks > arch.MaxBlocks || f.Hidden%f.Heads != 0 || f.headSize() < 6 || f.headSize()%2 != 0 {
		return errors.New("its width, heads or number of blocks are of no model")
	}
	if f.Channels < 1 || f.Channels > arch.MaxWidth || f.Concat < 0 || f.Concat > arch.MaxWidth || f.Image < 0 || f.Image > arch.MaxWidth || f.ImageRows < 0 || f.ImageRows > arch.MaxWidth || f.Positions && f.Image == 0 {
		return errors.New("its channels or image features are of no model")
	}
	if min(f.Reference, f.Camera, f.Control, f.Controls) < 0 || max(f.Reference, f.Camera, f.Control) > arch.MaxWidth || (f.Control > 0) != (f.Controls > 0) {
		return errors.New("its references, control videos or camera are of no model")
	}
	return f.refuse()
}
