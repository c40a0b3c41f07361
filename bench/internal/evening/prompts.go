// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/household"
)

// modelFile is a file's path below ComfyUI's folder of models, without its extension.
type modelFile string

// ggufMark is in the name of each GGUF file. All others are safetensors files.
const ggufMark = "-Q8_0"

func (f modelFile) isGGUF() bool { return strings.Contains(string(f), ggufMark) }

func (f modelFile) withExtension() string {
	if f.isGGUF() {
		return string(f) + ".gguf"
	}
	return string(f) + ".safetensors"
}

func (f modelFile) name() string { return path.Base(f.withExtension()) }

func (f modelFile) pathIn(dir string) string { return filepath.Join(dir, f.withExtension()) }

// eveningModel has the files and settings of one of ComfyUI's official templates.
type eveningModel struct {
	name, title      string
	diffusion, loras []modelFile
	encoder, vae     modelFile // empty for a checkpoint, which contains them
	upscaler         modelFile // LTX-2 has one
	secondEncoder    modelFile // FLUX.1 has one
	encoderType      string
	pixels, steps    int
	height           int // of a video that is not square. pixels is then its width.
	frames           int // 0 for an image
	// sample adds the nodes between the loaders and the VAE, and returns the latent.
	sample func(*templateGraph) []any
}

func eveningModels() []eveningModel {
	const qwen = "text_encoders/qwen_3_4b"
	return []eveningModel{{
		name: "klein", title: "FLUX.2 klein 4B", pixels: 1024, steps: 4, sample: (*templateGraph).sampleKlein,
		diffusion: []modelFile{"diffusion_models/flux-2-klein-4b-fp8"}, encoder: qwen, encoderType: "flux2", vae: "vae/flux2-vae",
	}, {
		name: "z-image", title: "Z-Image-Turbo", pixels: 1024, steps: 8, sample: (*templateGraph).sampleZImage,
		diffusion: []modelFile{"diffusion_models/z_image_turbo_bf16"}, encoder: qwen, encoderType: "lumina2", vae: "vae/ae",
	}, {
		// The template has 640 pixels, at which the scenes would need 35 minutes of GPU time.
		name: "wan", title: "WAN 2.2 14B with both models", pixels: 320, steps: 4, frames: 17, sample: (*templateGraph).sampleWAN,
		diffusion: []modelFile{"diffusion_models/wan2.2_t2v_high_noise_14B_fp8_scaled", "diffusion_models/wan2.2_t2v_low_noise_14B_fp8_scaled"},
		loras:     []modelFile{"loras/wan2.2_t2v_4steps_high_noise", "loras/wan2.2_t2v_4steps_low_noise"},
		encoder:   "text_encoders/umt5_xxl_fp8_e4m3fn_scaled", encoderType: "wan", vae: "vae/wan_2.1_vae",
	}, {
		name: "sdxl", title: "SDXL with a LoRA", pixels: 1024, steps: 20, sample: (*templateGraph).sampleSDXL,
		diffusion: []modelFile{"checkpoints/sd_xl_base_1.0"}, loras: []modelFile{"loras/sdxl_style"},
	}}
}

func (m eveningModel) isCheckpoint() bool { return m.encoder == "" }

func (m eveningModel) files() []modelFile {
	return slices.DeleteFunc(slices.Concat(m.diffusion, m.loras, []modelFile{m.encoder, m.secondEncoder, m.vae, m.upscaler}), func(f modelFile) bool { return f == "" })
}

// other returns the model of the scene "other".
func (m eveningModel) other() eveningModel {
	return slices.DeleteFunc(eveningModels(), func(o eveningModel) bool { return o.name == m.name })[0]
}

// templateEdits are a user's changes to a template. Zero values keep its settings.
type templateEdits struct {
	packNodes

	seed, text    int
	pixels, steps int
	batch         int     // the number of images
	strength      float64 // of SDXL's LoRA
	cfg           float64 // of SDXL
	isPatched     bool    // SDXL gets FreeU
	isPlainUNet   bool    // SDXL's LoRA changes only the text encoders
	dtype         string  // of the diffusion model on the cluster

	guidance string // the class of a further node that patches SDXL; see guidanceInputs

	hasNoLoRA      bool // SDXL has no LoRA at all
	isPortrait     bool // the image has 832×1216 pixels
	isUpscaled     bool // SDXL enlarges its latent by a quarter, and samples it again
	splitsGuidance bool // SDXL gets ComfyUI's node MultiGPU CFG Split
}

// guidanceInputs has the settings of ComfyUI's nodes that change a step's model calls.
var guidanceInputs = map[string]comfyui.Inputs{
	"PerturbedAttentionGuidance": {"scale": 3},
	"CFGOverride":                {"cfg": 1, "start_percent": 0.5, "end_percent": 1},
	"EasyCache":                  {"reuse_threshold": 0.2, "start_percent": 0.15, "end_percent": 0.95, "verbose": false},
}

// templateGraph is the graph of a template, with the links to its intermediate results.
type templateGraph struct {
	comfyui.Graph
	templateEdits
	model  eveningModel
	writer household.PromptWriter

	diffusion                   [][]any
	clip, vae, positive, latent []any
	patched, negative           []any // of SDXL
	audio                       []any // nil without sound
}

// newTemplate builds a model's graph. Equal nodes of two prompts have equal inputs, so ComfyUI caches their results.
func newTemplate(w household.PromptWriter, m eveningModel, edits templateEdits) *templateGraph {
	edits.pixels, edits.steps = cmp.Or(edits.pixels, m.pixels), cmp.Or(edits.steps, m.steps)
	g := &templateGraph{Graph: comfyui.Graph{}, templateEdits: edits, model: m, writer: w}
	if m.upscaler != "" {
		g.addLTXLoaders()
	} else {
		g.vae = g.addLoaders()
	}
	g.positive = g.encode(fmt.Sprintf("a red fox beside %d birches on a frozen lake at dusk, soft light, film grain", 2+edits.text))
	g.latent = m.sample(g)
	images := g.Add("VAEDecode", comfyui.Inputs{"samples": g.latent, "vae": g.vae})
	if edits.hasDetailer {
		images = g.addDetailer(images)
	}
	if m.frames == 0 {
		g.Add("SaveImage", comfyui.Inputs{"images": images, "filename_prefix": m.name})
		return g
	}
	parts := comfyui.Inputs{"images": images, "fps": 16}
	if g.audio != nil {
		parts["audio"], parts["fps"] = g.audio, ltxFrameRate
	}
	video := g.Add("CreateVideo", parts)
	g.Add("SaveVideo", comfyui.Inputs{"video": video, "filename_prefix": m.name, "format": "auto", "format.codec": "auto", "codec": "auto"})
	return g
}

// addLoaders adds the loaders with their LoRAs, and returns the VAE.
func (g *templateGraph) addLoaders() (vae []any) {
	m, settings := g.model, comfyui.Inputs{}
	if g.writer.Moved != nil {
		settings["dtype"] = cmp.Or(g.dtype, "default")
	} else if !m.isCheckpoint() {
		settings["weight_dtype"] = "default"
	}
	if m.isCheckpoint() {
		checkpoint := g.load("CheckpointLoaderSimple", "ckpt_name", m.diffusion[0], settings)
		lora := checkpoint
		if !g.hasNoLoRA && g.hasPowerLoRA {
			lora = g.addPowerLoRA(checkpoint)
		} else if !g.hasNoLoRA {
			lora = g.Add("LoraLoader", comfyui.Inputs{
				"model": checkpoint, "clip": []any{checkpoint[0], 1},
				"lora_name": m.loras[0].name(), "strength_model": cmp.Or(g.strength, 1), "strength_clip": 1,
			})
		}
		g.diffusion, g.clip = [][]any{lora}, []any{lora[0], 1}
		if g.isPlainUNet {
			g.diffusion[0] = checkpoint
		}
		return []any{checkpoint[0], 2}
	}
	for _, file := range m.diffusion {
		if file.isGGUF() {
			g.diffusion = append(g.diffusion, g.Add("UnetLoaderGGUF", comfyui.Inputs{"unet_name": file.name()}))
		} else {
			g.diffusion = append(g.diffusion, g.load("UNETLoader", "unet_name", file, settings))
		}
	}
	for i, file := range m.loras {
		g.diffusion[i] = g.Add("LoraLoaderModelOnly", comfyui.Inputs{"model": g.diffusion[i], "lora_name": file.name(), "strength_model": 1})
	}
	if m.secondEncoder == "" {
		g.clip = g.load("CLIPLoader", "clip_name", m.encoder, comfyui.Inputs{"type": m.encoderType})
	} else {
		g.clip = g.Add("DualCLIPLoader", comfyui.Inputs{"clip_name1": m.encoder.name(), "clip_name2": m.secondEncoder.name(), "type": m.encoderType})
	}
	return g.load("VAELoader", "vae_name", m.vae, nil)
}

// load adds one of ComfyUI's loaders, or the node pack's in its place. input is the input that names the file.
func (g *templateGraph) load(class, input string, file modelFile, settings comfyui.Inputs) []any {
	inputs := comfyui.Inputs{}
	if g.writer.Moved != nil {
		maps.Copy(inputs, g.writer.Moved[class])
		class, input = comfyui.MovedLoaders[class].Class, comfyui.MovedLoaders[class].Input
	}
	maps.Copy(inputs, settings)
	inputs[input] = file.name()
	return g.Add(class, inputs)
}

func (g *templateGraph) encode(text string) []any {
	return g.Add("CLIPTextEncode", comfyui.Inputs{"clip": g.clip, "text": text})
}

func (g *templateGraph) addZeroText() []any {
	return g.Add("ConditioningZeroOut", comfyui.Inputs{"conditioning": g.positive})
}

func (g *templateGraph) addEmptyImage(class string) []any {
	width, height := g.pixels, g.pixels
	if g.isPortrait {
		width, height = 832, 1216
	}
	return g.Add(class, comfyui.Inputs{"width": width, "height": height, "batch_size": cmp.Or(g.batch, 1)})
}

func (g *templateGraph) sampleKlein() []any {
	return g.Add("SamplerCustomAdvanced", comfyui.Inputs{
		"guider":       g.Add("CFGGuider", comfyui.Inputs{"model": g.diffusion[0], "positive": g.positive, "negative": g.addZeroText(), "cfg": 1}),
		"noise":        g.Add("RandomNoise", comfyui.Inputs{"noise_seed": g.seed}),
		"sampler":      g.Add("KSamplerSelect", comfyui.Inputs{"sampler_name": "euler"}),
		"sigmas":       g.Add("Flux2Scheduler", comfyui.Inputs{"steps": g.steps, "width": g.pixels, "height": g.pixels}),
		"latent_image": g.addEmptyImage("EmptyFlux2LatentImage"),
	})
}

func (g *templateGraph) sampleZImage() []any {
	return g.sampleWithoutGuidance(g.Add("ModelSamplingAuraFlow", comfyui.Inputs{"model": g.diffusion[0], "shift": 3}), "res_multistep")
}

func (g *templateGraph) sampleWithoutGuidance(model []any, sampler string) []any {
	return g.Add("KSampler", comfyui.Inputs{
		"model": model, "positive": g.positive, "negative": g.addZeroText(), "latent_image": g.addEmptyImage("EmptySD3LatentImage"),
		"seed": g.seed, "steps": g.steps, "cfg": 1, "sampler_name": sampler, "scheduler": "simple", "denoise": 1,
	})
}

func (g *templateGraph) sampleSDXL() []any {
	model := g.diffusion[0]
	g.negative = g.encode("text, watermark")
	if g.hasIPAdapter {
		model = g.addIPAdapter(model)
	}
	if g.isPatched {
		model = g.Add("FreeU_V2", comfyui.Inputs{"model": model, "b1": 1.3, "b2": 1.4, "s1": 0.9, "s2": 0.2})
	}
	if g.guidance != "" {
		inputs := comfyui.Inputs{"model": model}
		maps.Copy(inputs, guidanceInputs[g.guidance])
		model = g.Add(g.guidance, inputs)
	}
	if g.splitsGuidance {
		model = g.Add("MultiGPU_WorkUnits", comfyui.Inputs{"model": model, "max_gpus": 2})
	}
	g.patched = model
	sample := func(latent []any, steps int, denoise float64) []any {
		inputs := g.makeSDXLSettings(steps, denoise)
		inputs["latent_image"] = latent
		return g.Add("KSampler", inputs)
	}
	latent := sample(g.addEmptyImage("EmptyLatentImage"), g.steps, 1)
	if !g.isUpscaled {
		return latent
	}
	larger := g.Add("LatentUpscaleBy", comfyui.Inputs{"samples": latent, "upscale_method": "bilinear", "scale_by": 1.25})
	return sample(larger, countSecondPassSteps(g.steps), 0.5)
}

func countSecondPassSteps(steps int) int { return max(1, steps*2/5) }

// makeSDXLSettings returns the inputs that KSampler and FaceDetailer have in common.
func (g *templateGraph) makeSDXLSettings(steps int, denoise float64) comfyui.Inputs {
	return comfyui.Inputs{
		"model": g.patched, "positive": g.positive, "negative": g.negative, "seed": g.seed,
		"steps": steps, "cfg": cmp.Or(g.cfg, 8), "sampler_name": "euler", "scheduler": "normal", "denoise": denoise,
	}
}

// distilledWANModel returns WAN 2.1 14B with a merged step distillation, which samples without guidance.
func distilledWANModel() eveningModel {
	return eveningModel{
		name: "distilled-wan", title: "WAN 2.1 14B at cfg 1", pixels: 480, steps: 4, frames: 17,
		sample:    (*templateGraph).sampleDistilledWAN,
		diffusion: []modelFile{"diffusion_models/wan2.1_t2v_14B_distilled_fp8_scaled"},
		encoder:   "text_encoders/umt5_xxl_fp8_e4m3fn_scaled", encoderType: "wan", vae: "vae/wan_2.1_vae",
	}
}

func (g *templateGraph) videoHeight() int { return cmp.Or(g.model.height, g.pixels) }

func (g *templateGraph) addEmptyVideo() []any {
	return g.Add("EmptyHunyuanLatentVideo", comfyui.Inputs{"width": g.pixels, "height": g.videoHeight(), "length": g.model.frames, "batch_size": 1})
}

func (g *templateGraph) sampleDistilledWAN() []any {
	return g.Add("KSampler", comfyui.Inputs{
		"model":    g.Add("ModelSamplingSD3", comfyui.Inputs{"model": g.diffusion[0], "shift": 5}),
		"positive": g.positive, "negative": g.encode("static, blurred, overexposed"), "latent_image": g.addEmptyVideo(),
		"seed": g.seed, "steps": g.steps, "cfg": 1, "sampler_name": "euler", "scheduler": "simple", "denoise": 1,
	})
}

// sampleWAN gives the first half of the steps to the high-noise model, and the second to the low-noise model.
func (g *templateGraph) sampleWAN() []any {
	negative := g.encode("static, blurred, overexposed")
	latent := g.addEmptyVideo()
	for i, noise := range []string{"enable", "disable"} {
		latent = g.Add("KSamplerAdvanced", comfyui.Inputs{
			"model":    g.Add("ModelSamplingSD3", comfyui.Inputs{"model": g.diffusion[i], "shift": 5}),
			"positive": g.positive, "negative": negative, "latent_image": latent,
			"add_noise": noise, "return_with_leftover_noise": noise, "noise_seed": g.seed,
			"steps": g.steps, "start_at_step": i * g.steps / 2, "end_at_step": (i + 1) * g.steps / 2,
			"cfg": 1, "sampler_name": "euler", "scheduler": "simple",
		})
	}
	return latent
}
