// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package synthetic builds models with random weights, and runs them in this process.
//
// The benchmarks import it.
package synthetic

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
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
