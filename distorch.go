// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package distorch is what the program carries of this folder: the number of
// its release, the demo model, some golden cases and the node pack for ComfyUI. A
// single file is therefore enough for `distorch quickstart`, `distorch doctor --gpu`
// and `distorch comfy install`.
//
// The command imports it; it imports nothing of distorch. Other programs have
// the commands, the HTTP routes and the gRPC services to build on.
package distorch

import (
	"embed"
	"strings"
)

//go:embed VERSION
var release string

// Release is the number in the file VERSION, such as 0.2.0.
func Release() string { return strings.TrimSpace(release) }

// DemoModel is the file demo/demo.safetensors: a text, as those stay in the
// program's file until they are read.
//
//go:embed demo/demo.safetensors
var DemoModel string

// DemoReference is the file demo/reference.safetensors, with ComfyUI's results for the demo model.
//
//go:embed demo/reference.safetensors
var DemoReference string

// GoldenCases holds the golden cases that `distorch doctor --gpu` runs. They cover four families, and
// weights in bf16, scaled fp8 and GGUF.
//
//go:embed model/arch/testdata/golden/flux/fp8-scaled model/arch/testdata/golden/gguf/flux-k
//go:embed model/arch/testdata/golden/wan/flf2v model/arch/testdata/golden/qwen_image/edit_index
//go:embed model/arch/testdata/golden/lumina2/t2i_bf16
var GoldenCases embed.FS

// NodePack holds the folder comfyui without its tests. The files are licensed under
// GPL-3.0-or-later. The program carries their source and licence unchanged, as data, and never
// runs them. The pattern [^t]* matches every Python package and leaves out tests.
//
//go:embed comfyui/*.py comfyui/nodes/words.safetensors comfyui/example_workflows comfyui/web
//go:embed comfyui/[^t]*/*.py comfyui/[^t]*/*/*.py
//go:embed comfyui/split_model/recording/operations.txt comfyui/workers/planning/reviewed_packs.json comfyui/workers/protocol/guest_nodes.txt
//go:embed comfyui/LICENSE comfyui/README.md comfyui/icon.png comfyui/pyproject.toml
var NodePack embed.FS
