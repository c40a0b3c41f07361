// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Ranks on different nodes exchange columns through a window. It is a buffer in host memory, in which each
// rank's results of a step are contiguous.

// Packed returns the offsets of the ranks' data in a window for one all-gather. Rank r has the range from
// at[r] to at[r+1], which holds its Passings in order, each aligned. A rank without results still gets a
// range, because its write signals its progress to the others.
func Packed(gather []GatherPart, ranks int) (at []tensor.Bytes) {
	at = make([]tensor.Bytes, ranks+1)
	for _, g := range gather {
		at[g.Rank+1] += graph.Aligned(g.Bytes)
	}
	for r := range ranks {
		at[r+1] = at[r] + max(at[r+1], graph.Aligned(1))
	}
	return at
}

// Window returns the size of a window. Successive all-gathers alternate between its halves, because a rank
// may be one all-gather ahead of another.
func (s *Sized) Window() tensor.Bytes {
	largest := tensor.Bytes(0)
	for run := range s.blocks {
		for step := range s.Steps(run) {
			largest = max(largest, Packed(s.Gather(run, step), s.ranks)[s.ranks])
		}
	}
	return 2 * largest
}
