// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linear

import (
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The layout of a packed weight. worker/linear.py has the same numbers, and a test compares the sizes.
const (
	featureMultiple = 32  // rows of codes are padded to it
	tileRows        = 128 // block scales lie in tiles of this many rows
	tileColumns     = 4
	sectionAlign    = 256 // codes, scales and scalars each begin at a multiple of it
	scalarBytes     = 3 * 64
)

func roundUp(n, to int64) int64 { return (n + to - 1) / to * to }

// PackedBytes returns the size of a matrix that is packed for the kernel of a role: its codes, its
// scales, and the scalars of the whole layer.
func PackedBytes(role kernels.Role, shape tensor.Shape) tensor.Bytes {
	return LayoutOf(role, shape).ScalarsAt + scalarBytes
}

// Layout locates the sections of a packed weight. The codes come first.
type Layout struct {
	CodeBytes, ScalesAt, ScaleBytes, ScalarsAt tensor.Bytes
	TileRows                                   int64 // rows that are padded or interleaved together
}

// LayoutOf returns the layout of a weight that is packed for the kernel of a role.
func LayoutOf(role kernels.Role, shape tensor.Shape) Layout {
	rows, columns := roundUp(shape[0], featureMultiple), shape[1]
	codes, scales, tile := rows*columns, int64(0), int64(featureMultiple)
	switch role { // The other roles have no scales per row or block.
	case kernels.Int8:
		scales = 4 * rows
	case kernels.MXFP8:
		scales, tile = roundUp(rows, tileRows)*roundUp(columns/32, tileColumns), tileRows
	case kernels.NVFP4:
		codes, scales, tile = codes/2, roundUp(rows, tileRows)*roundUp(columns/16, tileColumns), tileRows
	}
	at := roundUp(codes, sectionAlign)
	return Layout{tensor.Bytes(codes), tensor.Bytes(at), tensor.Bytes(scales), tensor.Bytes(at + roundUp(scales, sectionAlign)), tile}
}

// Temporaries estimates the memory that the fused kernels of a marked segment allocate on a GPU,
// beside the arena. No kernel can write into the arena, so each result takes memory until its last
// use. The engine has the exact figure, which is higher on a CPU and on Turing.
func Temporaries(s *graph.Segment) tensor.Bytes {
	set, _ := kernels.Parse(s.Kernels) // Choice wrote it
	last := s.LastUses()
	freed := make([]tensor.Bytes, len(s.Steps))
	var live, peak tensor.Bytes
	for i := range s.Steps {
		st := &s.Steps[i]
		if operands, isFused := operandBytes(s, st, set); isFused {
			result := s.Values[st.Out[0]].Bytes
			live += result
			freed[max(i, last[st.Out[0]])] += result
			peak = max(peak, live+operands)
		}
		live -= freed[i]
	}
	return peak
}

// operandBytes returns the size of the converted operands of a step, and whether a fused kernel
// computes it.
func operandBytes(s *graph.Segment, st *graph.Step, set kernels.Set) (n tensor.Bytes, isFused bool) {
	codes := func(id graph.ValueID) tensor.Bytes { // with their scales
		return s.Values[id].Bytes / tensor.Bytes(s.Values[id].DType.Size()) * 17 / 16
	}
	switch {
	case st.View || st.Skipped:
		return 0, false
	case st.Kernel != "":
		if x := &s.Values[st.In[0]]; !x.IsContiguous() {
			n = x.Bytes
		}
		return n + codes(st.In[0]), true
	case st.Op == graph.OpAttention:
		return codes(st.In[0]) + codes(st.In[1]) + codes(st.In[2]), set[kernels.Attention] != ""
	}
	return 0, set[kernels.Norm] != "" && (st.Op == graph.OpModulate || st.Op == graph.OpRoPE)
}
