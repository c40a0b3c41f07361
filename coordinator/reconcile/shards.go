// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// isSharded reports whether a stage's members have memory only for their own tokens.
func (s *Stage) isSharded() bool { return s.Exchange == string(placement.ExchangeShards) }

// needsAllMembers reports whether no member of a stage can replace another.
func (s *Stage) needsAllMembers() bool { return s.isIsland() || s.isSharded() }

// shardShape describes the pieces of a sharded member, and its engine.
type shardShape struct {
	scratch   tensor.Bytes // of the largest piece, without the temporaries of fused kernels
	part      float64      // the fraction of a whole block's temporaries that such a piece has
	expansion func(shape tensor.Shape, stored, compute tensor.DType) tensor.Bytes
}

// memberMemory returns the memory for the exchange of the member on a stage's device, as its agent allocates it. The
// shape is nil unless the member is sharded.
func (in *inputs) memberMemory(s *placement.Stage, d *Device) (memory exchangeMemory, _ *shardShape, err error) {
	if s.Exchange != placement.ExchangeShards {
		return in.table.group.memory[string(s.Exchange)], nil, nil
	}
	var tokens, heads []float64
	for k, m := range s.Members {
		tokens, heads = append(tokens, m.Share), append(heads, s.Attends(k))
	}
	cut, err := shares.NewSharded(in.table.program, s.HeadGroups())
	if err != nil {
		return memory, nil, err
	}
	all, err := cut.At(in.table.program)
	if err != nil {
		return memory, nil, err
	}
	member := slices.IndexFunc(s.Members, func(m placement.Member) bool { return m.Node == s.Node && m.Device == s.Device })
	own, err := cut.Reserve(all, tokens, heads, member)
	if err != nil {
		return memory, nil, err
	}
	// A piece has either two chunks of the tokens, or all tokens of one head group.
	part := max(2*float64(all.ChunkTokens())/float64(all.Tokens), 1/float64(s.HeadGroups()))
	shape, temporaries := &shardShape{part: min(part, 1), expansion: footprint.TorchExpansion}, footprint.TorchTemporaries
	if strings.HasPrefix(in.class(d), nativeClassPrefix) { // Device.Overhead covers the scratch memory of its kernels.
		shape.expansion, temporaries = footprint.NativeExpansion, nil
	}
	shape.scratch, err = all.ShardScratch(temporaries)
	return exchangeMemory{device: own.Memory().Sum(), ram: own.Memory().Window}, shape, err
}

// expansionBytes returns the memory that the member's engine keeps for converting the weights of a launch.
func (s *shardShape) expansionBytes(l graph.Launch, stored map[string]tensor.DType) (most tensor.Bytes) {
	for i, w := range l.Segment.Weights {
		name, _, _ := columns.PartOf(graph.Resolve(w.Name, l.Index))
		most = max(most, s.expansion(w.Shape, stored[name], l.Segment.WeightDType(i)))
	}
	return most
}
