// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package layers

import "github.com/distorch/distorch/model/graph"

// ModelInput declares an input of the model, which arrives as float32.
func ModelInput(name string, shape ...graph.Expr) graph.Value {
	return graph.Value{Name: name, Shape: shape, Kind: graph.F32}
}

// Inner declares a value in the compute dtype that passes between head, blocks and tail.
func Inner(name string, shape ...graph.Expr) graph.Value {
	return graph.Value{Name: name, Shape: shape, Kind: graph.Compute}
}

// Derived declares a dimension that is computed from others.
func Derived(name string, e graph.Expr) graph.Dim { return graph.Dim{Name: name, Derived: &e} }

// Batch declares the usual batch dimension, B.
func Batch() graph.Dim { return graph.Dim{Name: "B", Min: 1, Max: 16, Request: "batch", Unit: 1} }

// TextTokens declares the usual dimension of the text's length, S_txt.
func TextTokens() graph.Dim {
	return graph.Dim{Name: "S_txt", Min: 1, Max: 8192, Request: "text_tokens", Unit: 1}
}

// Finish gives a complete model the oldest operation set that can run it, and returns the model.
func Finish(m *graph.Model) *graph.Model {
	m.OpSet = m.MinOpSet()
	return m
}
