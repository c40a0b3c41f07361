// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Shards sizes the members of a sharded group, each of which has memory only for its own tokens and heads. The planner
// searches with these sizes, and the coordinator forecasts with them.
type Shards struct {
	engine Engine
	groups int // of heads
	cut    *shares.DividedModel
	all    *shares.Sized
	// scratch is the arena and the temporaries of the largest piece, without fused kernels.
	scratch tensor.Bytes
}

// NewShards sizes members that exchange a program's heads in at most the given number of groups. It returns an error if
// the program cannot be sharded.
func NewShards(p *graph.Program, groups int, e Engine) (_ *Shards, err error) {
	s := &Shards{engine: e, groups: groups}
	if s.cut, err = shares.NewSharded(p, groups); err != nil {
		return nil, err
	}
	if s.all, err = s.cut.At(p); err != nil {
		return nil, err
	}
	if s.scratch, err = s.all.ShardScratch(e.Temporaries); err != nil {
		return nil, err
	}
	return s, nil
}

// Buffers returns the buffers that one member allocates beside its stage. tokens and heads hold the relative shares of
// all members.
func (s *Shards) Buffers(tokens, heads []float64, member int) (shares.Memory, error) {
	layout, err := s.cut.Reserve(s.all, tokens, heads, member)
	if err != nil {
		return shares.Memory{}, err
	}
	return layout.Memory(), nil
}

// Scratch returns a member's Launch.Scratch. fused is the size of the temporaries that fused kernels allocate for a
// whole block.
func (s *Shards) Scratch(fused tensor.Bytes) tensor.Bytes {
	// The largest piece has either two chunks of the tokens, or all tokens of one head group.
	fraction := max(2*float64(s.all.ChunkTokens())/float64(s.all.Tokens), 1/float64(s.groups))
	return s.scratch + tensor.Bytes(float64(fused)*min(fraction, 1))
}

// Engine returns the engine that the members were sized for.
func (s *Shards) Engine() Engine { return s.engine }
