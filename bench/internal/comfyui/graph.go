// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import "strconv"

// Inputs are the inputs of a node, by name.
type Inputs map[string]any

// Graph is a prompt in the form of ComfyUI's API.
type Graph map[string]any

// Add adds a node, and returns the link to its first output.
func (g Graph) Add(class string, inputs Inputs) []any {
	id := strconv.Itoa(len(g) + 1)
	g[id] = map[string]any{"class_type": class, "inputs": inputs}
	return []any{id, 0}
}

// MovedLoaders has the node pack's class for each of ComfyUI's loaders, and its input that names the file.
var MovedLoaders = map[string]struct{ Class, Input string }{
	"UNETLoader":             {"DistorchLoadDiffusionModel", "model"},
	"CLIPLoader":             {"DistorchLoadCLIP", "clip_name1"},
	"CheckpointLoaderSimple": {"DistorchLoadCheckpoint", "ckpt_name"},
	"VAELoader":              {"DistorchLoadVAE", "vae_name"},
	"ControlNetLoader":       {"DistorchLoadControlNet", "control_net_name"},
}

// classOf returns a node's class, or "" if there is no such node.
func (g Graph) classOf(id string) string {
	node, _ := g[id].(map[string]any)
	class, _ := node["class_type"].(string)
	return class
}
