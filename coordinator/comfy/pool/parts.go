// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// partLoader is one of ComfyUI-MultiGPU's loaders that a loader of recorded models can replace.
type partLoader struct {
	loader
	packClass string   // the node pack's class
	output    string   // its type; empty for a checkpoint
	files     []string // the inputs that name files
}

// The node pack's loaders of recorded models, and their inputs that the stock loaders lack.
const (
	packCLIP       = "DistorchLoadCLIP"
	packCheckpoint = "DistorchLoadCheckpoint"

	firstCLIPInput      = "clip_name1" // also takes the file of a loader that has only clip_name
	clipAllocationInput = "clip_allocation"
	compareInput        = "compare_files" // refuses a file of the cluster that differs from the worker's
)

// partLoaders has the stock classes from which ComfyUI-MultiGPU makes its own.
var partLoaders = map[string]partLoader{
	"CLIPLoader":          {packClass: packCLIP, output: "CLIP", files: []string{"clip_name"}},
	"DualCLIPLoader":      {packClass: packCLIP, output: "CLIP", files: clipInputs(2)},
	"TripleCLIPLoader":    {packClass: packCLIP, output: "CLIP", files: clipInputs(3)},
	"QuadrupleCLIPLoader": {packClass: packCLIP, output: "CLIP", files: clipInputs(4)},
	"VAELoader":           {packClass: "DistorchLoadVAE", output: "VAE", files: []string{"vae_name"}},
	"CLIPVisionLoader":    {packClass: "DistorchLoadCLIPVision", output: "CLIP_VISION", files: []string{"clip_name"}},
	"ControlNetLoader":    {packClass: "DistorchLoadControlNet", output: "CONTROL_NET", files: []string{"control_net_name"}},
	checkpointLoader:      {packClass: packCheckpoint, files: []string{"ckpt_name"}},
}

func clipInputs(count int) (names []string) {
	for i := range count {
		names = append(names, "clip_name"+strconv.Itoa(i+1))
	}
	return names
}

// partLoaderOf describes a class of ComfyUI-MultiGPU. Stock loaders of these parts are never replaced.
func partLoaderOf(class string) (partLoader, bool) {
	l, _ := loaderOf(class)
	part, ok := partLoaders[strings.TrimSuffix(l.base, "GGUF")]
	part.loader = l
	return part, ok && l.suffix != ""
}

// packInput returns the name that a file input has in the node pack's class.
func (l partLoader) packInput(name string) string {
	if l.packClass == packCLIP && name == "clip_name" {
		return firstCLIPInput
	}
	return name
}

// canRecord reports whether a worker's node pack and the cluster both run recorded models. The lock is held.
func (p *Pool) canRecord(w *worker) bool {
	_, ok := w.classes[packCheckpoint]
	return ok && p.runsRecorded
}

// placePart decides where the files of a part's loader are loaded. The lock is held.
func (p *Pool) placePart(v *promptView, id string, l partLoader) (out loaderPlacement) {
	w, n := v.worker, v.graph.nodes[id]
	for _, name := range []string{n.class, l.base} {
		if c, ok := w.classes[name]; ok {
			out.class = name
			out.hasOwnFile = !slices.ContainsFunc(l.files, func(input string) bool {
				_, listed := c.inputs[input].findOption(n.inputs.Text(input))
				return !listed && c.inputs[input].options != nil
			})
			break
		}
	}
	if !v.runsRecorded || v.mode == replaceNothing || l.packClass == packCheckpoint && v.refusedClass(id) != "" {
		return out
	}
	inputs := objectOf(field(compareInput, toJSON(true)))
	for _, input := range l.files {
		// The menu of the worker's node pack lists the cluster's files.
		menu, value := w.classes[l.packClass].inputs[l.packInput(input)], n.inputs.Text(input)
		file, listed := menu.findOption(value)
		if !listed {
			if out.hasOwnFile || !menu.sharesPathEnd(value) {
				return out
			}
			file = value // The loader resolves it, or reports that the file is missing.
		}
		inputs.Set(l.packInput(input), quote(file))
	}
	if kind, ok := n.inputs.Get("type"); ok {
		inputs.Set("type", kind)
	}
	if l.packClass == packCheckpoint {
		inputs = inputs.Merge(p.precisionInputs(n.inputs)...)
	}
	var placement []member
	if v.mode == replaceWithPlacement {
		placement = l.placementInputs(n.inputs)
	}
	out.packClass, out.inputs, out.hasPlacement = l.packClass, inputs.Merge(placement...), placement != nil
	return out
}

// sharesPathEnd reports whether a value and an option may be the ends of one path. Saved workflows may name
// the shortest unique end of a file's path.
func (in input) sharesPathEnd(value string) bool {
	value = "/" + withSlashes(value)
	for option := range in.options {
		if name := "/" + strings.TrimPrefix(option, "s"); strings.HasSuffix(name, value) || strings.HasSuffix(value, name) {
			return true
		}
	}
	return false
}

// placementInputs translates a loader's DisTorch settings into inputs of the node pack's class.
func (l partLoader) placementInputs(given *object) (out []member) {
	if allocation, virtual := l.placementSettings(given); allocation != "" {
		out = append(out, field(allocationInput, quote(allocation)))
	} else if virtual > 0 {
		out = append(out, field(virtualInput, toJSON(virtual)))
	}
	if l.settingsPrefix == "" {
		return out
	}
	l.settingsPrefix = "clip_"
	if allocation, virtual := l.placementSettings(given); allocation != "" {
		out = append(out, field(clipAllocationInput, quote(allocation)))
	} else if virtual > 0 {
		out = append(out, field(clipAllocationInput, quote("virtual_vram="+strconv.FormatFloat(virtual, 'f', -1, 64)+"gb")))
	}
	return out
}

// offerParts lists the cluster's files in ComfyUI-MultiGPU's loaders of parts, and adds those loaders
// if no worker has them. The lock is held.
func (p *Pool) offerParts() {
	workers := slices.DeleteFunc(p.knownWorkersLocked(), func(w *worker) bool { return !p.canRecord(w) })
	if len(workers) == 0 {
		return
	}
	for base := range partLoaders {
		for _, kind := range []string{suffixMultiGPU, suffixDisTorch2} {
			if l, ok := partLoaderOf(base + kind); ok && p.info[base+kind] == nil && p.info[base] != nil {
				p.info[base+kind] = l.objectInfo(base+kind, nil, p.info[base])
			}
		}
	}
	for class, raw := range p.info {
		if l, ok := partLoaderOf(class); ok {
			p.info[class] = withExtraChoices(raw, func(_, input string) []json.RawMessage { return l.clusterFiles(workers, input) })
		}
	}
}

// clusterFiles returns the files that the workers' node packs list for one of a loader's inputs.
func (l partLoader) clusterFiles(workers []*worker, input string) (files []json.RawMessage) {
	if !slices.Contains(l.files, input) {
		return nil
	}
	for _, w := range workers {
		for _, option := range slices.Sorted(maps.Keys(w.classes[l.packClass].inputs[l.packInput(input)].options)) {
			// Entries such as "(none)" are no files.
			if name := strings.TrimPrefix(option, "s"); !strings.HasSuffix(name, ")") {
				files = append(files, quote(name))
			}
		}
	}
	return files
}
