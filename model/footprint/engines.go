// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// This file estimates the memory that an engine allocates beside a stage's buffers. The planner adds it for sharded
// members, because their working memory may fill a GPU that has no weights left to offload.

// Engine selects the rules by which an engine's own memory is estimated.
type Engine int

// The engines.
const (
	Native       Engine = iota
	Torch               // PyTorch 2.9 or later, with CUDA or ROCm
	TorchUnfused        // any other PyTorch, which computes RMS norms and RoPE in several float32 steps
)

const (
	// nativePieceBytes is the size of the float32 values that the native engine converts at a time.
	nativePieceBytes = 8 << 10
	// PyTorch dequantises at most torchPieceElements at a time, with torchPieceBytes for each.
	torchPieceElements, torchPieceBytes = 4 << 20, 24
	// torchAlignment is the multiple to which PyTorch rounds an allocation.
	torchAlignment = 512
)

// Dequantisation returns the memory that the engine keeps for converting a weight from its stored dtype to the compute dtype.
// For the native engine, that is the memory of one thread.
func (e Engine) Dequantisation(shape tensor.Shape, stored, compute tensor.DType) tensor.Bytes {
	n, err := shape.Elements()
	size, sizeErr := shape.Bytes(stored)
	switch {
	case stored == compute || err != nil || sizeErr != nil:
		return 0
	case e == Native && len(shape) > 1 && shape[0] > 0:
		return nativePieceBytes + tensor.Bytes(panelRows*(n/shape[0])*int64(compute.Size()))
	case e == Native:
		return nativePieceBytes
	case slices.Contains([]tensor.DType{tensor.F64, tensor.F32, tensor.BF16, tensor.F16}, stored):
		return size // PyTorch first uploads the weight as it is stored.
	}
	return size + tensor.Bytes(torchPieceBytes*min(n, torchPieceElements))
}

// Temporaries estimates the peak memory that the engine allocates beside a segment's arena, without fused kernels. In
// PyTorch, norms and attention cannot write into the arena, so their results stay allocated until their last use. The
// worker computes the exact figure in program.py, and TestShardScratchOnPyTorch compares the two.
func (e Engine) Temporaries(s *graph.Segment) (peak tensor.Bytes) {
	if e == Native { // The device's overhead covers the scratch memory of its kernels.
		return 0
	}
	last, freed, live := s.LastUses(), make([]tensor.Bytes, len(s.Steps)), tensor.Bytes(0)
	hasTable := map[graph.ValueID]bool{} // by the cosines of a RoPE
	for i := range s.Steps {
		st := &s.Steps[i]
		if out := &s.Values[st.Out[0]]; !st.View && !st.Skipped && out.Bytes > 0 {
			switch st.Op {
			case graph.OpLayerNorm, graph.OpRMSNorm, graph.OpAttention:
				live += out.Bytes + torchAlignment
				freed[max(i, last[st.Out[0]])] += out.Bytes + torchAlignment
			case graph.OpRoPE: // Its table of complex numbers stays until the segment ends.
				if cos := st.In[1]; !st.Attrs.Halves && !hasTable[cos] {
					hasTable[cos], live = true, live+2*float32Bytes(&s.Values[cos])+torchAlignment
				}
			}
			peak = max(peak, live+e.copyBytes(s, st)+4*torchAlignment)
		}
		live -= freed[i]
	}
	return peak
}

// copyBytes returns the memory that PyTorch uses only during one step.
func (e Engine) copyBytes(s *graph.Segment, st *graph.Step) tensor.Bytes {
	in, out := &s.Values[st.In[0]], &s.Values[st.Out[0]]
	wide, unfused := float32Bytes(out), tensor.Bytes(0)
	if e == TorchUnfused {
		unfused = wide
	}
	switch st.Op {
	case graph.OpAttention: // one float32 for each query and head, and a copy of the mask
		n := wide / tensor.Bytes(out.Shape[len(out.Shape)-1])
		for _, mask := range st.In[3:] {
			n += s.Values[mask].Bytes
		}
		return n
	case graph.OpLayerNorm, graph.OpRMSNorm: // two float32 for each row
		n := 2*wide/tensor.Bytes(out.Shape[len(out.Shape)-1]) + contiguousCopyBytes(in)
		if st.Attrs.Plus1 {
			return n + 3*wide
		} else if st.Op == graph.OpRMSNorm {
			return n + 3*unfused
		}
		return n
	case graph.OpRoPE:
		if st.Attrs.Halves {
			return 4 * wide
		}
		return wide + 2*unfused + 2*float32Bytes(&s.Values[st.In[1]])
	case graph.OpModulate:
		return s.Values[st.In[1]].Bytes
	case graph.OpGatedAdd:
		if st.Attrs.Fused {
			return 0
		}
		return out.Bytes
	case graph.OpLinear:
		return contiguousCopyBytes(in) + contiguousCopyBytes(out)
	case graph.OpLowRank:
		return wide + float32Bytes(in)
	case graph.OpLowRankAdd:
		return 3 * float32Bytes(out) * min(contiguousCopyBytes(out), 1)
	case graph.OpReshape:
		return out.Bytes
	case graph.OpTake: // two int64 for each row
		return 4 * float32Bytes(in)
	case graph.OpTimestepEmbedding:
		return 2 * out.Bytes
	case graph.OpUnpatchify:
		return 2 * in.Bytes
	case graph.OpPatchify:
		return 3 * out.Bytes
	case graph.OpScale: // two float64 copies
		return 4 * wide
	}
	return 0
}

// float32Bytes returns the size of a tensor in float32.
func float32Bytes(t *graph.Tensor) tensor.Bytes { return t.Bytes / tensor.Bytes(t.DType.Size()) * 4 }

// contiguousCopyBytes returns the size of a tensor if it has gaps, and otherwise 0.
func contiguousCopyBytes(t *graph.Tensor) tensor.Bytes {
	if t.IsContiguous() {
		return 0
	}
	return t.Bytes
}
