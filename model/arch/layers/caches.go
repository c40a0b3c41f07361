// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import "github.com/distorch/distorch/model/graph"

// CacheCount declares the number of videos whose caches a stage reserves. It defaults to 1.
func CacheCount() graph.Dim {
	one := graph.Int(1)
	return graph.Dim{Name: graph.CachesDim, Max: 64, Request: graph.CachesDim, Unit: 1, Default: &one}
}

// AddHeader adds the state header to a model with caches, as its last input and its last travelling value.
// The head must be complete. It returns the header's value in the head.
func AddHeader(m *graph.Model) Val {
	input := ModelInput(graph.HeaderInput, graph.Int(graph.HeaderLength))
	b := &Builder{Graph: m.Head}
	header := b.Input(input)
	b.Output(b.Reshape(graph.HeaderTravel, input.Shape, header))
	input.PerStep = true
	m.Head, m.Inputs, m.Travel = b.Graph, append(m.Inputs, input), append(m.Travel, ModelInput(graph.HeaderTravel, input.Shape...))
	return header
}
