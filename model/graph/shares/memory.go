// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Memory lists the buffers that a member needs besides a stage's weights and transfer regions. They are
// sized for all rows, because a member may take over the rows of a lost member. A sharded member has only
// its own rows, two states, no Early and the window of one block.
type Memory struct {
	State  tensor.Bytes // one of three: an entry's input, a block's input and a block's output
	Early  tensor.Bytes // one of two, which blocks use alternately
	Late   tensor.Bytes
	Travel tensor.Bytes
	Window tensor.Bytes // the windows of two blocks, followed by the last state
	Int8KV tensor.Bytes // additional RAM for the K and V of two blocks, if they are sent as int8

	isSharded bool
}

// Memory returns a member's buffer sizes at these dimensions.
func (s *Sized) Memory() Memory {
	m := Memory{State: max(s.Sizes[State], s.Sizes[Next]), Early: s.Sizes[Early], Late: s.Sizes[Late] + s.Sizes[Cached]}
	for _, t := range s.Program.Travel {
		m.Travel += graph.Aligned(t.Bytes)
	}
	if m.isSharded = s.shard != nil; m.isSharded {
		m.Window = s.Sizes[Window]
		return m
	}
	m.Window, m.Int8KV = 2*s.Sizes[Window]+m.State, 2*Int8Size(s.Sizes[Window])
	return m
}

// Sum returns the total size of all buffers except Int8KV.
func (m Memory) Sum() tensor.Bytes {
	states, early := m.Buffers()
	return tensor.Bytes(states)*m.State + tensor.Bytes(early)*m.Early + m.Late + m.Travel + m.Window
}

// Buffers returns the numbers of State and Early buffers.
func (m Memory) Buffers() (states, early int) {
	if m.isSharded {
		return 2, 0
	}
	return 3, 2
}
