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
	base  string // the class that it is made of
	kind  string // what ComfyUI-MultiGPU makes of that, or ""
	input string // names the file
	part  string // begins the settings of the MODEL, of a loader that has others for CLIP
}

// Kinds of loaders that ComfyUI-MultiGPU makes of others, by the end of their names.
const (
	onDevice   = "MultiGPU"          // all on one device
	spread     = "DisTorch2MultiGPU" // over devices
	spreadGGUF = "DisTorchMultiGPU"  // the same, in its older form
)

const (
	unetLoader       = "UNETLoader"
	ggufLoader       = "UnetLoaderGGUF"
	ggufAdvanced     = "UnetLoaderGGUFAdvanced"
	checkpointLoader = "CheckpointLoaderSimple"
	// partsLoader is ComfyUI-MultiGPU's own, in the first two kinds: a checkpoint whose
	// parts lie apart.
	partsLoader = "CheckpointLoaderAdvanced"
	modelPart   = "unet_" // begins what that says of the MODEL
)

// loaderOf reads what a class loads; ok is false for others.
func loaderOf(class string) (l loader, ok bool) {
	l.base = class
	for _, kind := range []string{spread, spreadGGUF, onDevice} {
		if base, cut := strings.CutSuffix(class, kind); cut {
			l.base, l.kind = base, kind
			break
		}
	}
	if l.base == partsLoader && (l.kind == onDevice || l.kind == spread) {
		l.base, l.part = checkpointLoader, modelPart
	}
	switch l.base {
	case unetLoader, ggufLoader, ggufAdvanced:
		l.input = "unet_name"
	case checkpointLoader:
		l.input = "ckpt_name"
	}
	return l, l.input != ""
}

// folder is ComfyUI's for the files that the loader lists.
func (l loader) folder() string {
	if l.base == checkpointLoader {
		return "checkpoints"
	}
	return "diffusion_models"
}

// settings are what a loader says of where the model lies, as our loader takes it:
// an allocation string, or gigabytes that rest off the compute device.
func (l loader) settings(in *object) (allocation string, virtual float64) {
	if l.kind != spread && l.kind != spreadGGUF {
		return "", 0 // a device of the worker's says nothing of the cluster
	}
	compute := in.Text(l.part + "compute_device")
	if compute == "" {
		compute = in.Text("device")
	}
	raw, given := in.Get(l.part + "virtual_vram_gb")
	if json.Unmarshal(raw, &virtual) != nil && given {
		virtual = 0
	}
	expert, donor := strings.TrimSpace(in.Text(l.part+"expert_mode_allocations")), in.Text(l.part+"donor_device")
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

// described is object_info of a loader that no worker has but the cluster stands in
// for, made of that of its base.
func (l loader) described(class string, names []json.RawMessage, base json.RawMessage) json.RawMessage {
	required := objectOf(field(l.input, quoted([]any{names})))
	if l.base == ggufAdvanced {
		dtypes := []string{"default", "target", "float32", "float16", "bfloat16"}
		required = required.Merge(field("dequant_dtype", quoted([]any{dtypes, map[string]any{"default": "default"}})),
			field("patch_dtype", quoted([]any{dtypes, map[string]any{"default": "default"}})),
			field("patch_on_device", quoted([]any{"BOOLEAN", map[string]any{"default": false}})))
	}
	if info, ok := asObject(base); ok {
		raw, _ := info.Get("input")
		groups, _ := asObject(raw)
		raw, _ = groups.Get("required")
		if of, ok := asObject(raw); ok {
			required = of
		}
	}
	text := func(value string) json.RawMessage { return quoted([]any{"STRING", map[string]any{"default": value}}) }
	most := quoted([]any{"FLOAT", map[string]any{"default": 4.0, "min": 0.0, "max": 128.0, "step": 0.1}})
	virtual := field("virtual_vram_gb", most)
	flag := func(on bool) json.RawMessage { return quoted([]any{"BOOLEAN", map[string]any{"default": on}}) }
	optional := objectOf()
	switch l.kind + l.part {
	case onDevice + modelPart:
		required = required.Merge(field("unet_device", text("cuda:0")), field("clip_device", text("cuda:0")), field("vae_device", text("cuda:0")))
	case spread + modelPart:
		for _, part := range []string{"unet", "clip"} {
			required = required.Merge(field(part+"_compute_device", text("cuda:0")), field(part+"_virtual_vram_gb", most), field(part+"_donor_device", text("cpu")))
			optional = optional.Merge(field(part+"_expert_mode_allocations", text("")))
		}
		required = required.Merge(field("vae_device", text("cuda:0")))
		optional = optional.Merge(field("high_precision_loras", flag(true)), field("eject_models", flag(true)))
	case onDevice:
		optional = objectOf(field("device", text("cuda:0")))
	case spread:
		optional = objectOf(field("compute_device", text("cuda:0")), virtual, field("donor_device", text("cpu")), field("expert_mode_allocations", text("")), field("eject_models", flag(true)))
	case spreadGGUF:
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
		field("input_order", quoted(map[string][]string{"required": required.Names(), "optional": optional.Names()})),
		field("output", quoted(outputs)), field("output_is_list", quoted(make([]bool, len(outputs)))), field("output_name", quoted(outputs)),
		field("name", quote(class)), field("display_name", quote(class)),
		field("description", quote("Loads a model on the distorch cluster.")), field("python_module", quote("distorch")),
		field("category", quote("distorch")), field("output_node", quoted(false)),
	).JSON()
}

// quoted is v, of which JSON can be made, as JSON.
func quoted(v any) json.RawMessage {
	b, err := json.Marshal(v)
	if err != nil {
		return json.RawMessage("null")
	}
	return b
}
