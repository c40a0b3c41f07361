// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// isSharded reports whether a stage's members have memory only for their own tokens.
func (s *Stage) isSharded() bool { return s.Exchange == string(placement.ExchangeShards) }

// needsAllMembers reports whether no member of a stage can replace another.
func (s *Stage) needsAllMembers() bool { return s.isIsland() || s.isSharded() }

// memberMemory returns the memory for the exchange of the member on a stage's device, as its agent allocates it. shards
// is nil unless the member is sharded.
func (in *inputs) memberMemory(s *placement.Stage, d *Device) (memory exchangeMemory, shards *footprint.Shards, err error) {
	if s.Exchange != placement.ExchangeShards {
		return in.table.group.memory[string(s.Exchange)], nil, nil
	}
	if shards, err = footprint.NewShards(in.table.program, s.HeadGroups(), engineOf(in.class(d))); err != nil {
		return memory, nil, err
	}
	var tokens, heads []float64
	for k, m := range s.Members {
		tokens, heads = append(tokens, m.Share), append(heads, s.HeadFraction(k))
	}
	member := slices.IndexFunc(s.Members, func(m placement.Member) bool { return m.Node == s.Node && m.Device == s.Device })
	buffers, err := shards.Buffers(tokens, heads, member)
	return exchangeMemory{device: buffers.Sum(), ram: buffers.Window}, shards, err
}

// fusedTorchClass matches the numerics classes of PyTorch 2.9 or later with CUDA or ROCm, such as
// torch/2.9.1+cu130/NVIDIA-GeForce-RTX-4090/bf16/flash.
var fusedTorchClass = regexp.MustCompile(`^torch/(2\.(9|[1-9]\d)|[3-9])\.[^/]*\+(cu|rocm)`)

// engineOf returns the engine of a numerics class. An unknown one gets the highest estimates.
func engineOf(class string) footprint.Engine {
	switch {
	case strings.HasPrefix(class, nativeClassPrefix):
		return footprint.Native
	case fusedTorchClass.MatchString(class):
		return footprint.Torch
	}
	return footprint.TorchUnfused
}

// expansionBytes returns the memory that an engine keeps for converting the weights of a launch.
func expansionBytes(e footprint.Engine, l graph.Launch, stored map[string]tensor.DType) (most tensor.Bytes) {
	for i, w := range l.Segment.Weights {
		name, _, _ := columns.PartOf(graph.Resolve(w.Name, l.Index))
		most = max(most, e.Dequantisation(w.Shape, stored[name], l.Segment.WeightDType(i)))
	}
	return most
}

// countPooledWeightsOnce removes from each shard's RAM the blocks that an earlier member in the same node also offloads.
// The agent keeps one copy of them. One of these blocks still counts, because a member loads a block before it finds
// the other copy.
func (s *Stage) countPooledWeightsOnce() {
	if !s.isSharded() {
		return
	}
	for k := range s.Members {
		m := &s.Members[k]
		var pooled, largest uint64
		for _, t := range m.Tiers {
			for block := t.First; t.Kind == placement.TierRAM && block < t.First+t.Blocks; block++ {
				if slices.ContainsFunc(s.Members[:k], func(earlier Member) bool { return earlier.poolsBlockWith(m, block) }) {
					size := t.Bytes / uint64(t.Blocks)
					pooled, largest = pooled+size, max(largest, size)
				}
			}
		}
		m.Forecast.HostPeakBytes = saturatingSub(m.Forecast.HostPeakBytes, pooled-largest)
	}
}

// hasFormatOf reports whether two members are in one node, and keep their weights in the same format.
func (m *Member) hasFormatOf(other *Member) bool {
	return m.Node == other.Node && (m.Stored || m.Class == other.Class)
}

// poolsBlockWith reports whether m offloads a block to the RAM of another member's node, in that member's format.
func (m *Member) poolsBlockWith(other *Member, block int) bool {
	return m.hasFormatOf(other) && slices.ContainsFunc(m.Tiers, func(t Tier) bool {
		return t.Kind == placement.TierRAM && t.First <= block && block < t.First+t.Blocks
	})
}

// shardWindowBytes returns the RAM that package placement reserves for the windows of a stage's shards on a node.
func (in *inputs) shardWindowBytes(s *Stage, node string) (n uint64) {
	for _, m := range s.Members {
		if m.Node == node {
			n += uint64(in.table.stored.Shards.WindowAt(m.Share))
		}
	}
	return n
}
