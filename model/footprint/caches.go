// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// CacheCount returns the number of videos for which a stage of a causal model reserves caches.
func CacheCount(workload *graph.Program) int { return int(max(workload.Dims[graph.CachesDim], 1)) }

// RetainedBytes returns the size of a block's caches for all videos. It is 0 if they retain no frame.
// Such blocks use the buffer of TransientBytes instead.
func RetainedBytes(workload *graph.Program, block int) tensor.Bytes {
	run, _, ok := workload.Model.BlockAt(block)
	if !ok || !slices.ContainsFunc(workload.Runs[run].Caches, func(c graph.ProgramCache) bool { return c.First+c.Last > 0 }) {
		return 0
	}
	return tensor.Bytes(CacheCount(workload)) * workload.CacheBytes(block)
}

// TransientBytes returns the size of the buffer that is shared by the blocks whose caches retain no frame.
func (s *Stage) TransientBytes() (n tensor.Bytes) {
	for block := s.First; block < s.First+s.Blocks; block++ {
		if RetainedBytes(s.Program, block) == 0 {
			n = max(n, s.Program.CacheBytes(block))
		}
	}
	return n
}

// cacheBytes returns the size of all caches of the stage.
func (s *Stage) cacheBytes() tensor.Bytes {
	if !s.Program.Model.HasCaches() {
		return 0
	}
	n := s.TransientBytes()
	for block := s.First; block < s.First+s.Blocks; block++ {
		n += RetainedBytes(s.Program, block)
	}
	return n
}
