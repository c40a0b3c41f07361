// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"strconv"
	"strings"
)

// loader is a kind of node that loads the file of one model and can be replaced. Slot
// 0 of each is the MODEL.
type loader struct {
	base           string // the stock class from which it is derived
	suffix         string // ComfyUI-MultiGPU's suffix, or ""
	input          string // names the file
	settingsPrefix string // prefix of the MODEL's settings, if the loader has separate ones for CLIP
}

// The suffixes of the loader classes that ComfyUI-MultiGPU derives from stock classes.
const (
	suffixMultiGPU  = "MultiGPU"          // all on one device
	suffixDisTorch2 = "DisTorch2MultiGPU" // spread over several devices
	suffixDisTorch  = "DisTorchMultiGPU"  // the same, in its older form
)

const (
	unetLoader       = "UNETLoader"
	ggufLoader       = "UnetLoaderGGUF"
	ggufAdvanced     = "UnetLoaderGGUFAdvanced"
	checkpointLoader = "CheckpointLoaderSimple"
	// partsLoader is ComfyUI-MultiGPU's own checkpoint loader, which places each part separately. It exists with the
	// first two suffixes.
	partsLoader         = "CheckpointLoaderAdvanced"
	modelSettingsPrefix = "unet_" // prefix of its settings for the MODEL
)

// loaderOf describes a loader class. ok is false for any other class.
func loaderOf(class string) (l loader, ok bool) {
	l.base = class
	for _, kind := range []string{suffixDisTorch2, suffixDisTorch, suffixMultiGPU} {
		if base, cut := strings.CutSuffix(class, kind); cut {
			l.base, l.suffix = base, kind
			break
		}
	}
	if l.base == partsLoader && (l.suffix == suffixMultiGPU || l.suffix == suffixDisTorch2) {
		l.base, l.settingsPrefix = checkpointLoader, modelSettingsPrefix
	}
	switch l.base {
	case unetLoader, ggufLoader, ggufAdvanced:
		l.input = "unet_name"
	case checkpointLoader:
		l.input = "ckpt_name"
	}
	return l, l.input != ""
}

// folder returns the ComfyUI folder of the files that the loader lists.
func (l loader) folder() string {
	if l.base == checkpointLoader {
		return "checkpoints"
	}
	return "diffusion_models"
}

// placementSettings translates a loader's placement settings for the node pack's loader: an allocation string, or the
// gigabytes to offload from the compute device.
func (l loader) placementSettings(in *object) (allocation string, virtual float64) {
	if l.suffix != suffixDisTorch2 && l.suffix != suffixDisTorch {
		return "", 0 // a worker's device has no meaning in the cluster
	}
	compute := in.Text(l.settingsPrefix + "compute_device")
	if compute == "" {
		compute = in.Text("device")
	}
	raw, given := in.Get(l.settingsPrefix + "virtual_vram_gb")
	if json.Unmarshal(raw, &virtual) != nil && given {
		virtual = 0
	}
	expert, donor := strings.TrimSpace(in.Text(l.settingsPrefix+"expert_mode_allocations")), in.Text(l.settingsPrefix+"donor_device")
	switch {
	case expert != "":
		if !strings.Contains(expert, "#") && compute != "" {
			expert += "#" + compute
		}
		return expert, 0
	case virtual > 0 && donor != "" && donor != "cpu":
		amount := strconv.FormatFloat(virtual, 'f', -1, 64)
		if compute == "" {
			return "virtual_vram=" + amount + "gb;" + donor, 0
		}
		return "#" + compute + ";" + amount + ";" + donor, 0
	}
	return "", virtual
}

// objectInfo builds the /object_info entry of a loader that the cluster emulates because no worker has it. base is the
// entry of its stock class.
func (l loader) objectInfo(class string, names []json.RawMessage, base json.RawMessage) json.RawMessage {
	required := objectOf(field(l.input, toJSON([]any{names})))
	if l.base == ggufAdvanced {
		dtypes := []string{"default", "target", "float32", "float16", "bfloat16"}
		required = required.Merge(field("dequant_dtype", toJSON([]any{dtypes, map[string]any{"default": "default"}})),
			field("patch_dtype", toJSON([]any{dtypes, map[string]any{"default": "default"}})),
			field("patch_on_device", toJSON([]any{"BOOLEAN", map[string]any{"default": false}})))
	}
	if info, ok := asObject(base); ok {
		raw, _ := info.Get("input")
		groups, _ := asObject(raw)
		raw, _ = groups.Get("required")
		if of, ok := asObject(raw); ok {
			required = of
		}
	}
	text := func(value string) json.RawMessage { return toJSON([]any{"STRING", map[string]any{"default": value}}) }
	gigabytes := toJSON([]any{"FLOAT", map[string]any{"default": 4.0, "min": 0.0, "max": 128.0, "step": 0.1}})
	virtual := field("virtual_vram_gb", gigabytes)
	flag := func(on bool) json.RawMessage { return toJSON([]any{"BOOLEAN", map[string]any{"default": on}}) }
	optional := objectOf()
	switch l.suffix + l.settingsPrefix {
	case suffixMultiGPU + modelSettingsPrefix:
		required = required.Merge(field("unet_device", text("cuda:0")), field("clip_device", text("cuda:0")), field("vae_device", text("cuda:0")))
	case suffixDisTorch2 + modelSettingsPrefix:
		for _, part := range []string{"unet", "clip"} {
			required = required.Merge(field(part+"_compute_device", text("cuda:0")), field(part+"_virtual_vram_gb", gigabytes), field(part+"_donor_device", text("cpu")))
			optional = optional.Merge(field(part+"_expert_mode_allocations", text("")))
		}
		required = required.Merge(field("vae_device", text("cuda:0")))
		optional = optional.Merge(field("high_precision_loras", flag(true)), field("eject_models", flag(true)))
	case suffixMultiGPU:
		optional = objectOf(field("device", text("cuda:0")))
	case suffixDisTorch2:
		optional = objectOf(field("compute_device", text("cuda:0")), virtual, field("donor_device", text("cpu")), field("expert_mode_allocations", text("")), field("eject_models", flag(true)))
	case suffixDisTorch:
		optional = objectOf(field("device", text("cuda:0")), virtual, field("use_other_vram", flag(false)), field("expert_mode_allocations", text("")))
	}
	outputs := []string{"MODEL"}
	if l.base == checkpointLoader {
		outputs = append(outputs, "CLIP", "VAE")
	} else if part, ok := partLoaders[l.base]; ok {
		outputs = []string{part.output}
	}
	return objectOf(
		field("input", objectOf(field("required", required.JSON()), field("optional", optional.JSON())).JSON()),
		field("input_order", toJSON(map[string][]string{"required": required.Names(), "optional": optional.Names()})),
		field("output", toJSON(outputs)), field("output_is_list", toJSON(make([]bool, len(outputs)))), field("output_name", toJSON(outputs)),
		field("name", quote(class)), field("display_name", quote(class)),
		field("description", quote("Loads a model on the distorch cluster.")), field("python_module", quote("distorch")),
		field("category", quote("distorch")), field("output_node", toJSON(false)),
	).JSON()
}

// toJSON encodes v as JSON, or returns null if that fails.
func toJSON(v any) json.RawMessage {
	b, err := json.Marshal(v)
	if err != nil {
		return json.RawMessage("null")
	}
	return b
}
