// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package schedule decides which prompt starts on which ComfyUI worker.
//
// Times learns run and load times. Queue orders the waiting prompts, by number or
// by weighted fair shares. Queue.Decide and Snapshot.Forecast both use list
// scheduling by earliest finish time: in queue order, each prompt is provisionally
// assigned to the worker on which it would end first, busy workers included.
//
// The package does no I/O and reads no clock. Nothing in it is safe for concurrent
// use, except that a Snapshot is independent of its Queue.
//
// The ComfyUI API and the benchmarks import it.
package schedule

import (
	"encoding/json"
	"fmt"
	"hash/fnv"
	"path"
	"slices"
	"strings"
)

// Work summarises the parts of a prompt that determine its duration.
type Work struct {
	// Kind is a hash of the node classes, the model files and the output size.
	Kind uint64 `json:"kind,omitempty"`
	// Models is a hash of the model files alone, or 0 if the prompt names none.
	Models uint64 `json:"models,omitempty"`
	// Steps is the sum of the sampling steps, or 0 if the prompt states none.
	Steps uint32 `json:"steps,omitempty"`
}

// maxSteps bounds Work.Steps.
const maxSteps = 1_000_000

var (
	modelExtensions = []string{".safetensors", ".sft", ".gguf", ".ckpt", ".pt", ".pth", ".bin", ".onnx"}
	sizeInputs      = []string{"width", "height", "length", "batch_size", "num_frames", "frames", "video_frames", "megapixels", "scale_by", "seconds"}
)

type node struct {
	Class  string         `json:"class_type"`
	Inputs map[string]any `json:"inputs"`
}

// parseNodes returns the well-formed nodes of a graph in ComfyUI's API format.
func parseNodes(graph []byte) []node {
	var raw map[string]json.RawMessage
	if json.Unmarshal(graph, &raw) != nil {
		return nil
	}
	var nodes []node
	for _, text := range raw {
		var n node
		if json.Unmarshal(text, &n) == nil {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// Describe returns the Work of a graph in ComfyUI's API format. Node ids, seeds and
// texts do not affect it. Malformed nodes are ignored.
func Describe(graph []byte) Work {
	nodes := parseNodes(graph)
	var features []string
	var steps float64
	for _, n := range nodes {
		features = append(features, n.Class)
		steps += n.countSteps()
		for _, name := range sizeInputs {
			if size, ok := n.Inputs[name].(float64); ok {
				features = append(features, fmt.Sprint(n.Class, ".", name, "=", size))
			}
		}
		// ComfyUI skips the negative forward at a guidance scale of 1.
		if scale, ok := n.Inputs["cfg"].(float64); ok && scale == 1 {
			features = append(features, n.Class+".cfg=1")
		}
	}
	files := listModelFiles(nodes)
	return Work{Kind: hashSet(append(features, files...)), Models: hashSet(files), Steps: uint32(min(steps, maxSteps))}
}

// countSteps returns the sampling steps that the node's literal inputs state.
func (n node) countSteps() float64 {
	steps, _ := n.Inputs["steps"].(float64)
	if end, ok := n.Inputs["end_at_step"].(float64); ok {
		steps = min(steps, end)
	}
	start, _ := n.Inputs["start_at_step"].(float64)
	return max(0, steps-max(0, start))
}

// listModelFiles returns the sorted names of the model files that Work.Models stands for.
// LoRAs are left out, because changing one does not load the model again.
func listModelFiles(nodes []node) []string {
	var files []string
	for _, n := range nodes {
		for name, value := range n.Inputs {
			file, _ := value.(string)
			if slices.Contains(modelExtensions, strings.ToLower(path.Ext(file))) && !strings.Contains(strings.ToLower(name), "lora") {
				files = append(files, strings.ReplaceAll(file, `\`, "/"))
			}
		}
	}
	slices.Sort(files)
	return slices.Compact(files)
}

// hashSet sorts parts and returns their FNV-1a hash, or 0 if there are none.
func hashSet(parts []string) uint64 {
	if len(parts) == 0 {
		return 0
	}
	slices.Sort(parts)
	h := fnv.New64a()
	_, _ = h.Write([]byte(strings.Join(parts, "\x00"))) // A hash never fails.
	return h.Sum64()
}
