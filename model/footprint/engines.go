// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package footprint

import (
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// This file estimates the memory that an engine allocates beside a stage's buffers. The planner adds it for sharded
// members, whose plans may fill a GPU with working memory and leave no weights to offload instead.

const (
	// nativePieceBytes is the float32 values that the native engine converts at a time.
	nativePieceBytes = 8 << 10
	// PyTorch dequantises at most torchPieceElements at a time, with torchPieceBytes for each.
	torchPieceElements, torchPieceBytes = 4 << 20, 24
)

// NativeExpansion returns the memory that one thread of the native engine keeps for converting a weight from its stored
// dtype to the compute dtype.
func NativeExpansion(shape tensor.Shape, stored, compute tensor.DType) tensor.Bytes {
	if stored == compute {
		return 0
	}
	columns := int64(0)
	if n, err := shape.Elements(); err == nil && len(shape) > 1 && shape[0] > 0 {
		columns = n / shape[0]
	}
	return nativePieceBytes + tensor.Bytes(panelRows*columns*int64(compute.Size()))
}

// TorchExpansion is NativeExpansion for PyTorch on a GPU, which first uploads the weight as it is stored.
func TorchExpansion(shape tensor.Shape, stored, compute tensor.DType) tensor.Bytes {
	size, err := shape.Bytes(stored)
	if err != nil || stored == compute {
		return 0
	}
	if slices.Contains([]tensor.DType{tensor.F64, tensor.F32, tensor.BF16, tensor.F16}, stored) {
		return size
	}
	n, _ := shape.Elements() // Bytes has succeeded.
	return size + tensor.Bytes(torchPieceBytes*min(n, torchPieceElements))
}

// TorchTemporaries estimates the memory that PyTorch allocates beside a segment's arena, without fused kernels. Norms
// and attention cannot write into the arena, and the two largest of their results count as live throughout. To those it
// adds the copies of the most expensive step. The worker has the exact figure, in program.py.
func TorchTemporaries(s *graph.Segment) tensor.Bytes {
	var largest, second, copies tensor.Bytes
	for i := range s.Steps {
		st := &s.Steps[i]
		if st.View || st.Left {
			continue
		}
		out := &s.Values[st.Out[0]]
		if st.Op == graph.OpLayerNorm || st.Op == graph.OpRMSNorm || st.Op == graph.OpAttention {
			largest, second = max(largest, out.Bytes), max(second, min(largest, out.Bytes))
		}
		copies = max(copies, torchCopies(st.Op, out.Shape, out.Bytes, out.DType))
	}
	return largest + second + copies
}

// torchCopies returns the memory that PyTorch uses only during one operation, given its result.
func torchCopies(op graph.Op, shape tensor.Shape, size tensor.Bytes, dtype tensor.DType) tensor.Bytes {
	inF32 := size / tensor.Bytes(dtype.Size()) * 4
	switch op {
	case graph.OpAttention: // one float32 for each query and head
		return inF32 / tensor.Bytes(max(shape[len(shape)-1], 1))
	case graph.OpLayerNorm, graph.OpRMSNorm, graph.OpGatedAdd, graph.OpLowRank, graph.OpReshape:
		return inF32
	case graph.OpTimestepEmbedding, graph.OpUnpatchify:
		return 2 * size
	case graph.OpPatchify:
		return 3 * size
	case graph.OpRoPE, graph.OpScale:
		return 4 * inF32
	}
	return 0
}
