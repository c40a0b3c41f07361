// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"slices"

	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// paddingDivisor bounds the padding of packed codes that a plan's memory is assumed to cover: 0.1 %.
const paddingDivisor = 1000

// packsInPlannedMemory reports whether fused kernels multiply the stage's quantised weights as they
// are, so that the packed weights fit in the memory that was planned for the stored ones.
//
// A plan has one weight form for all devices. It is the stored form if any GPU of the cluster lacks
// the kernel. Packing for each use would then copy every block in every step.
func (st *Stage) packsInPlannedMemory() bool {
	isRemote := func(t offload.Tier) bool { return t.Kind == offload.Remote } // its lender expects the stored size
	if st.cfg.Storage != "" || slices.ContainsFunc(st.cfg.Tiers, isRemote) {
		return false
	}
	var stored, packed, slot tensor.Bytes
	hasKernel := false
	for i := range st.launches {
		l := &st.launches[i]
		stored, packed, slot = stored+l.stored, packed+l.packed, max(slot, l.packed)
		hasKernel = hasKernel || slices.ContainsFunc(linear.Roles(l.Segment), func(r kernels.Role) bool { return r != "" })
	}
	planned := stored + stored/paddingDivisor
	if len(st.cfg.Tiers) == 0 && !st.cfg.Aside {
		planned += slot // resident packed weights need no staging slot
	}
	return hasKernel && packed <= planned
}
