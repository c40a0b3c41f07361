// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"image"
	"image/png"
	"strconv"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// fileWorkflow is a prompt with an input file in the place of its %q, and a seed in the place of its %d.
const fileWorkflow = `{
"1": {"class_type": "UNETLoader", "inputs": {"unet_name": "flux.safetensors", "weight_dtype": "default"}},
"2": {"class_type": "CLIPLoader", "inputs": {"clip_name": "clip.safetensors", "type": "sd3"}},
"3": {"class_type": "CLIPTextEncode", "inputs": {"text": "a red circle", "clip": ["2", 0]}},
"9": {"class_type": "LoadImage", "inputs": {"image": %q}},
"4": {"class_type": "VAEEncode", "inputs": {"pixels": ["9", 0], "vae": ["6", 0]}},
"5": {"class_type": "KSampler", "inputs": {"seed": %d, "steps": 2, "cfg": 4.0, "sampler_name": "euler", "scheduler": "simple",
      "denoise": 0.5, "model": ["1", 0], "positive": ["3", 0], "negative": ["3", 0], "latent_image": ["4", 0]}},
"6": {"class_type": "VAELoader", "inputs": {"vae_name": "vae.safetensors"}},
"7": {"class_type": "VAEDecode", "inputs": {"samples": ["5", 0], "vae": ["6", 0]}},
"8": {"class_type": "SaveImage", "inputs": {"images": ["7", 0], "filename_prefix": "chaos"}}}`

// The first sampler seed of each group of prompts. They are long, so that a search finds the blobs of one prompt.
const (
	earlierSeed      = 987650100
	earlierBatchSeed = 987650200
	waitingSeed      = 987650300
	waitingBatchSeed = 987650400
	laterSeed        = 987650500
)

// labelledImage returns a PNG that is followed by its label, repeated to about size bytes.
func labelledImage(label string, size int) []byte {
	var b bytes.Buffer
	_ = png.Encode(&b, image.NewGray(image.Rect(0, 0, 1, 1))) // writing to memory cannot fail
	b.Write(bytes.Repeat([]byte("\n"+label), size/(len(label)+1)+1))
	return b.Bytes()
}

// describeImage returns the label and the size of an image, for a failure's message.
func describeImage(content []byte) string {
	label := content[bytes.LastIndexByte(content, '\n')+1:]
	return fmt.Sprintf("%.80q (%d bytes, SHA-256 %.4x)", label, len(content), sha256.Sum256(content))
}

func inputImage(label string) []byte { return labelledImage(label, 16<<10) }

// resultImage returns the one correct result for a sampler seed and the content of an input. The first
// results are larger than all later ones together, so that evicting them is enough for a full disk.
func resultImage(seed int, input []byte) []byte {
	size := 32 << 10
	if seed >= earlierSeed && seed < earlierBatchSeed {
		size = 3 << 19 // more than one block of the coordinator's checksums
	}
	return labelledImage(fmt.Sprintf("seed %d, input %.8x", seed, sha256.Sum256(input)), size)
}

// render implements comfyworker.Config.Render for workflow and fileWorkflow.
func render(nodes map[string]comfyworker.Node, loaded map[string][]byte) []byte {
	seed, _ := strconv.Atoi(string(nodes["5"].Inputs["seed"])) // a wrong seed gives a wrong image
	return resultImage(seed, loaded["9"])
}
