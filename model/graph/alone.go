// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "github.com/distorch/distorch/model/tensor"

// Alone is Specialise for one graph that is no part of a Model, as those that
// model/graph/shares cuts a block into. The graph must be sound.
func Alone(name string, g *Graph, dims Dims, compute tensor.DType) (*Segment, error) {
	s, err := segment(name, g, dims, compute)
	if err != nil {
		return nil, err
	}
	s.leaveUnread(true)
	return s, s.place(nil, false)
}
