// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package synthetic builds models with random weights, and runs them in this process.
//
// The benchmarks import it.
package synthetic

import (
	"fmt"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The model that several agents are measured with: 1024 tokens, 256 of text.
const (
	SmallHidden = 1024
	SmallHeads  = 8
	SmallDouble = 8
	SmallSingle = 16
	SmallText   = 256
	SmallWidth  = 512
	SmallHeight = 384
)

// SmallCompute returns the dtype that this CPU multiplies fastest.
func SmallCompute() tensor.DType {
	if harness.BestISA() == isa.AVX512BF16 {
		return tensor.BF16
	}
	return tensor.F32
}

// SmallModel returns the graph of the small model.
func SmallModel() *graph.Model {
	return Flux(SmallHidden, SmallHeads, SmallDouble, SmallSingle).Build(arch.Options{})
}

// WriteSmall writes a bf16 checkpoint of the small model.
func WriteSmall(path string) error {
	return weights.Write(path, weights.Entries(SmallModel(), func(string) tensor.DType { return tensor.BF16 }))
}

// SmallCuts returns one split point inside each run of the small model's blocks.
func SmallCuts() []int { return []int{6, 15} }

// FLUX.1's size, and a request of 256 text and 16×16 image tokens.
const (
	BlockHidden = 3072
	BlockHeads  = 24
	BlockText   = 256
	BlockPixels = 256
)

// Flux returns FLUX.1-dev with another width and depth.
func Flux(hidden, heads, double, single int64) flux.Model {
	return flux.Model{
		Channels: 16, Hidden: hidden, Heads: heads, MLP: 4 * hidden, Context: 4096, Vector: 768,
		Double: double, Single: single, Axes: []int64{16, 56, 56}, Guidance: true,
	}
}

// FluxGraph returns the graph of Flux.
func FluxGraph(hidden, heads, double, single int64) *graph.Model {
	return Flux(hidden, heads, double, single).Build(arch.Options{})
}

// Specialise returns a model's program for a request's size.
func Specialise(m *graph.Model, compute tensor.DType, pixelsWide, pixelsHigh, text int64) (*graph.Program, error) {
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": text, "width": pixelsWide, "height": pixelsHigh})
	if err != nil {
		return nil, err
	}
	return graph.Specialise(m, dims, compute)
}

// PublishedGraph returns the graph of a published model.
func PublishedGraph(name string) (*graph.Model, error) {
	for _, p := range families.Published() {
		if p.Name == name {
			return p.Params.Build(arch.Options{}), nil
		}
	}
	return nil, fmt.Errorf("there is no published model %s", name)
}

// AmpleMemory is enough for a simulated device to keep all blocks resident.
const AmpleMemory = tensor.Bytes(8 << 30)
