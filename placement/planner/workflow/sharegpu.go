// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"slices"

	"github.com/distorch/distorch/placement"
)

// The limits within which the parts of a queue share a GPU. The reconciler and the forecast both use them.
const (
	// MemoryFractions is the number of sizes of a GPU that are tried in the search for the smallest plan of a part.
	MemoryFractions = 16
	// MaxSharingSlowdown is the factor by which the diffusion model may become slower when it offloads more blocks.
	MaxSharingSlowdown = 1.05
)

// withSharedGPU returns the queue in which the diffusion model offloads blocks instead of being evicted for each prompt.
// The other parts on its GPU hold only their working memory, and transfer all their weights in each call. It returns
// false if the parts need not or cannot share the GPU. All parts must be on the cluster.
func (q queue) withSharedGPU(p Problem) (queue, bool) {
	if q.layout.LoadSeconds == 0 || len(q.first.Uses) != 1 || q.first.Reload > 0 {
		return q, false
	}
	gpu := q.first.Uses[0].Device
	var taken, ram placement.Bytes
	q.layout.LoadSeconds = 0
	for i, o := range q.layout.options {
		if o.FromRAM == 0 || !slices.Equal(o.Devices(), []Device{gpu}) {
			return q, false
		}
		if u := o.Uses[0]; p.Parts[i].Role != Diffusion {
			taken += u.Peak - u.RAMCopy + p.Memory[gpu]/MemoryFractions
			ram += u.RAM + u.RAMCopy
			q.layout.LoadSeconds += o.FromRAM
		}
	}
	smaller, fits := p.Replica(gpu, taken)
	if !fits || smaller.Class != q.first.Class || smaller.Call > q.first.Call*MaxSharingSlowdown || ram+smaller.Uses[0].RAM > p.RAM[gpu.Node] {
		return q, false
	}
	q.first = smaller
	return q, true
}
