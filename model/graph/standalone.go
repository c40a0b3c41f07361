// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "github.com/distorch/distorch/model/tensor"

// SpecialiseGraph is like Specialise for a single graph that is not part of a Model, such as a piece of a block from
// model/graph/shares. The graph must be valid.
func SpecialiseGraph(name string, g *Graph, dims Dims, compute tensor.DType) (*Segment, error) {
	s, err := newSegment(name, g, dims, compute)
	if err != nil {
		return nil, err
	}
	s.markDeadSteps(true)
	return s, s.planMemory(nil, false)
}
