// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"strings"

	"github.com/distorch/distorch/placement"
)

// Sizes of an element in bytes. ComfyUI computes text encoders in f32 and VAEs in bf16.
const (
	f32Bytes  = 4
	bf16Bytes = 2
)

const (
	clipTokens = 77 // CLIP pads every prompt to this length
	colours    = 3
)

// encoder has the sizes of a text encoder, without its vision tower and its language head, which a prompt does not use.
type encoder struct {
	title                            string
	layers                           int
	layerParameters, otherParameters placement.Bytes // of one layer, and outside the layers
	width, hidden                    placement.Bytes // elements of a token between layers, and in the MLP
}

// decoder has the sizes of a VAE's decoder. Work and memory are per pixel of one frame.
type decoder struct {
	title       string
	parameters  placement.Bytes
	latent      float64 // elements of a latent frame
	flops, peak float64 // of an image; peak is in bytes
	// Of a video: the FLOPs of each further frame, and a peak of videoPeak plus framePeak for each further frame.
	framesPerLatent                  int64
	frameFLOPs, videoPeak, framePeak float64
}

// companions are the parts that ComfyUI's templates load with a diffusion model.
type companions struct {
	prefix   string // of the names of published models
	encoders []encoder
	decoder  decoder
	outputs  placement.Bytes // layers of the last encoder whose states form the conditioning
}

// companionsOf returns the parts of a published model, or false if their sizes are not known. The encoders follow
// ComfyUI's supported_models.py, and for newer models their pipelines in diffusers. SD 3.5 and Lumina 2 have the
// architecture of FLUX.1's VAE. LTX-2 stores the configuration of its VAE in its file, so LTX-Video's is assumed.
func companionsOf(model string) (companions, bool) {
	for _, c := range []companions{ // the first match counts
		{"flux1-", []encoder{clipL(), t5XXL()}, fluxVAE(), 1},
		{"chroma", []encoder{t5XXL()}, fluxVAE(), 1},
		{"flux2-dev", []encoder{mistral3()}, flux2VAE(), 3},
		{"flux2-klein-9b", []encoder{qwen3Large()}, flux2VAE(), 3},
		{"flux2-klein-4b", []encoder{qwen3Small()}, flux2VAE(), 3},
		{"flux3-klein", []encoder{qwen3VLSmall()}, flux2VAE(), 8},
		{"wan2.2-5b", []encoder{umt5XXL()}, wan22VAE(), 1},
		{"wan2.", []encoder{umt5XXL()}, wan21VAE(), 1},
		{"qwen-image-2.1", []encoder{qwen3VLLarge()}, qwenImage21VAE(), 1},
		{"qwen-image", []encoder{qwen25VL()}, wan21VAE(), 1},
		{"krea2-", []encoder{qwen3VLSmall()}, wan21VAE(), 12},
		{"z-image", []encoder{qwen3Small()}, fluxVAE(), 1},
		{"lumina2", []encoder{gemma2()}, fluxVAE(), 1},
		{"sd3.5-", []encoder{clipL(), clipG(), t5XXL()}, fluxVAE(), 1},
		{"sdxl", []encoder{clipL(), clipG()}, sdVAE(), 1},
		{"sd1.5", []encoder{clipL()}, sdVAE(), 1},
		{"hunyuan-video", []encoder{clipL(), llama3()}, hunyuanVAE(), 1},
		{"ltxv-", []encoder{t5XXL()}, ltxVAE(), 1},
		{"ltx-2", []encoder{gemma3()}, ltxVAE(), 2},
		{"mochi", []encoder{t5XXL()}, mochiVAE(), 1},
	} {
		if strings.HasPrefix(model, c.prefix) && model != "ltx-2.5" { // which has another encoder and VAE than LTX-2
			return c, true
		}
	}
	return companions{}, false
}

// sdVAE returns the decoder of SDXL and SD 1.5. It differs from FLUX.1's only in its 4 latent channels.
func sdVAE() decoder {
	d := fluxVAE()
	d.title, d.latent = "SD VAE", d.latent/4
	return d
}

// Request is the image or video that a report is about.
type Request struct {
	Model string           // the name of a published model
	Words map[string]int64 // its workload: width, height, frames, batch and text_tokens
	Steps int
	Noun  string // "image" or "video"
	// IsQuantised is set if the diffusion model's file is quantised. The text encoder is then assumed to be in fp8, and
	// otherwise in bf16.
	IsQuantised bool
}

// Tables returns the block tables of a published model's text encoders and of its VAE's decoder, or false if their
// sizes are not known.
func Tables(r Request) (encoders, vae placement.Model, ok bool) {
	c, ok := companionsOf(r.Model)
	if !ok {
		return encoders, vae, false
	}
	return c.encoderTable(r), c.decoder.table(r), true
}

// encoderTable returns one table for all encoders, because ComfyUI loads them as one model.
func (c companions) encoderTable(r Request) placement.Model {
	m := placement.Model{ComputeDType: "f32", StoredDType: "bf16"}
	// Bytes per weight. ComfyUI and the agent convert every weight to f32 in every call, by a cast or by dequantising it.
	var stored, cast, dequantised placement.Bytes = bf16Bytes, bf16Bytes + f32Bytes, 0
	if r.IsQuantised {
		m.StoredDType, stored, cast, dequantised = "f8_e4m3", 1, 0, f32Bytes
	}
	var titles []string
	for _, e := range c.encoders {
		tokens := placement.Bytes(max(1, r.Words["text_tokens"]))
		if strings.HasPrefix(e.title, "CLIP") {
			tokens = clipTokens
		}
		state := tokens * e.width * f32Bytes
		m.Runs = append(m.Runs, placement.Run{Name: e.title, Count: e.layers, Boundary: state, Block: placement.Cost{
			Weights: stored * e.layerParameters, Staging: f32Bytes * e.layerParameters, DequantiseBytes: dequantised * e.layerParameters,
			Elementwise: cast * e.layerParameters, Linear: 2 * float64(tokens*e.layerParameters), Attention: 4 * float64(tokens*tokens*e.width),
			Scratch: 2*state + 3*tokens*e.hidden*f32Bytes, // the state and its norm; the MLP's gate, input and product
		}})
		m.Head.Weights += bf16Bytes * e.otherParameters
		m.Tokens, m.Input, m.Output, titles = float64(tokens), 8*tokens, c.outputs*state, append(titles, e.title)
	}
	if r.IsQuantised { // an agent passes all weights of such a model through its staging buffers
		m.Head.Staging = m.Head.Weights
	}
	m.Name = strings.Join(titles, " + ")
	return m
}

// encoderDequantiseRate returns the bytes of f32 per second that a device makes of scaled fp8 weights. Without a fused
// kernel, the scale takes a second pass.
func encoderDequantiseRate(d placement.Device, isFused bool) float64 {
	moved := 1.0 + f32Bytes
	if !isFused {
		moved += 2 * f32Bytes
	}
	return d.Memory * f32Bytes / moved
}

// table returns a table of one block, because a VAE is placed whole.
func (d decoder) table(r Request) placement.Model {
	pixels, batch := float64(r.Words["width"]*r.Words["height"]), float64(max(1, r.Words["batch"]))
	further := max(1, r.Words["frames"]) - 1
	peak := d.peak
	if further > 0 {
		peak = d.videoPeak + float64(further)*d.framePeak
	}
	latentFrames := 1 + further/max(1, d.framesPerLatent)
	return placement.Model{
		Name: d.title, ComputeDType: "bf16", StoredDType: "bf16",
		Input:  placement.Bytes(batch * pixels * d.latent * float64(latentFrames) * bf16Bytes),
		Output: placement.Bytes(batch * pixels * colours * float64(1+further) * bf16Bytes),
		Runs: []placement.Run{{Name: "decoder", Count: 1, Block: placement.Cost{
			Weights: bf16Bytes * d.parameters, Linear: batch * pixels * (d.flops + float64(further)*d.frameFLOPs), Scratch: placement.Bytes(pixels * peak),
		}}},
	}
}
