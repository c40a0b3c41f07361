// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package streamdemo embeds a toy causal WAN and its decoder, which show a moving disc. It also encodes
// their prompts. demo/README.md describes them, and tools/streamdemo trains them.
//
// Coordinators, agents and commands import it. The planner must not, because the weights would become
// part of its WebAssembly.
package streamdemo

import (
	_ "embed"
	"fmt"
	"path"
	"slices"
	"strings"
)

// The names of the two files.
const (
	ModelFile   = "stream-demo.safetensors"
	DecoderFile = "stream-demo-decoder.safetensors"
)

// The settings that the model was trained for. Others run, but do not show a clean disc.
const (
	Side   = 64 // width and height in pixels
	Chunk  = 1  // latent frames per forward
	Sink   = 1  // latent frames
	Window = 3  // latent frames
)

// A prompt's conditioning has the shape [1, Tokens, TextWidth].
const (
	Tokens    = 2
	TextWidth = 16
)

// Prompt is the default prompt.
const Prompt = "red right"

//go:embed stream-demo.safetensors
var model string

//go:embed stream-demo-decoder.safetensors
var decoder string

// Files returns the content of the two files by name.
func Files() map[string]string { return map[string]string{ModelFile: model, DecoderFile: decoder} }

// Sigmas returns the noise levels that the model was trained for.
func Sigmas() []float32 { return []float32{1, 0.6, 0.4, 0.2, 0} }

// Colours returns the colours that a prompt can name.
func Colours() []string { return []string{"red", "yellow", "green", "blue"} }

// Directions returns the directions that a prompt can name.
func Directions() []string { return []string{"right", "down", "left", "up"} }

// IsModel reports whether a model's name, with or without folder and extension, is the demo's.
func IsModel(name string) bool {
	name = path.Base(name)
	return name == ModelFile || name+".safetensors" == ModelFile
}

// Encode returns the conditioning of a colour and a direction, in either order. Each token is one-hot.
func Encode(prompt string) ([]float32, error) {
	words := strings.Fields(strings.ToLower(prompt))
	context := make([]float32, Tokens*TextWidth)
	for token, known := range [Tokens][]string{Colours(), Directions()} {
		i := slices.IndexFunc(known, func(word string) bool { return slices.Contains(words, word) })
		if i < 0 || len(words) != Tokens {
			return nil, fmt.Errorf("the demo does not understand the prompt %.60q: give one colour (%s) and one direction (%s), such as %q",
				prompt, strings.Join(Colours(), ", "), strings.Join(Directions(), ", "), Prompt)
		}
		context[token*TextWidth+token*len(Colours())+i] = 1
	}
	return context, nil
}
