// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// partsDiffer reports whether a file with diffusers' names, in which q, k and v are separate matrices, stores its
// blocks' matrices in several dtypes.
func partsDiffer(tensors []Tensor) bool {
	first := tensor.Invalid
	for _, t := range tensors {
		if len(t.Shape) != 2 || !strings.Contains(t.Name, "transformer_blocks.") {
			continue
		}
		if first == tensor.Invalid {
			first = t.DType
		}
		if t.DType != first {
			return true
		}
	}
	return false
}

// Copy returns the weight converted to dtype d, with its scale included (see [CopyName]). It returns nil if there is no
// such conversion.
func (w *Weight) Copy(d tensor.DType) *Weight {
	if w.Refused != nil || len(w.Shape) == 0 || w.Shape[0] < 1 || !w.DType.Float() {
		return nil
	}
	width := int64(1)
	for _, n := range w.Shape[1:] {
		width *= n
	}
	out := &Weight{Tensor: Tensor{CopyName(d, w.Name), d, w.Shape}}
	switch {
	case d == tensor.F32:
		out.made = w.floats(width)
	case d == tensor.F8E4M3B64 && w.DType == tensor.F8E4M3 && width%f8Block == 0 && w.Shape[len(w.Shape)-1]%f8Block == 0: // blocks lie along the last dimension
		scale := w.Scale
		if scale == 0 {
			scale = 1
		}
		out.made = (&byRow{to: d, k: width, scale: scale}).joint(input{w.Name, 1, width})
	default:
		return nil
	}
	return out
}

// floats returns a joint that dequantises rows of width elements to float32.
func (w *Weight) floats(width int64) *joint {
	expand := func(dst, src []byte, n int64) error {
		v := make([]float32, n*width)
		if err := tensor.ToF32(v, src, w.DType); err != nil {
			return err
		}
		if w.Scale != 0 {
			for i := range v {
				v[i] *= w.Scale
			}
		}
		tensor.PutF32(dst, v)
		return nil
	}
	if w.made == nil {
		return &joint{4 * width, []input{{w.Name, 1, w.DType.RowBytes(width)}}, func(dst []byte, _, n int64, in [][]byte) error {
			return expand(dst, in[0], n)
		}}
	}
	return &joint{4 * width, w.made.inputs, func(dst []byte, first, n int64, in [][]byte) error {
		stored := make([]byte, n*w.made.row)
		if err := w.made.make(stored, first, n, in); err != nil {
			return err
		}
		return expand(dst, stored, n)
	}}
}
