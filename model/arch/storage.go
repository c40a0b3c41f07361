// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// readable returns an error if this build cannot read or dequantise a tensor's storage format.
func readable(name string, t Tensor) error {
	switch t.DType {
	case tensor.F32, tensor.BF16, tensor.F16, tensor.F8E4M3, tensor.F8E5M2:
		return nil
	}
	if !t.DType.Blocked() {
		return Unsupported("dtype", "tensor %s is stored as %v: must be F32, BF16, F16, F8_E4M3, F8_E5M2 or a GGUF type", name, t.DType)
	}
	if _, err := t.Shape.Bytes(t.DType); err != nil {
		return Unsupported("dtype", "tensor %s: %v", name, err)
	}
	return nil
}

// bySaying returns a note for a shape that was derived from the file's quantisation metadata, because the stored
// codes have another number of columns. It returns "" for other tensors.
func bySaying(t Tensor) string {
	if t.Copies && t.DType.Blocked() {
		return " by what comfy_quant or the metadata says of it"
	}
	return ""
}

// refuseQuantised returns an error if a weight has an unreadable quantisation. The model's shapes are meaningless
// then.
func refuseQuantised(own map[string]Tensor) error {
	var refused []string
	for name, t := range own {
		if t.Refused != nil {
			refused = append(refused, name)
		}
	}
	slices.Sort(refused)
	for _, name := range refused {
		var why *quantised.Refusal
		switch {
		case !errors.As(own[name].Refused, &why):
		case why.Unsupported:
			return Unsupported("quantised", "%v", why)
		default:
			return Malformed("quantised", "%v", why)
		}
	}
	return nil
}

// alike returns the dtype in which a source's slices can be concatenated. That is their own dtype or, if they are
// quantised differently, that of converted copies.
func alike(s Source, own map[string]Tensor) (d tensor.DType, copied bool, err error) {
	first := own[s.Slices[0].Tensor]
	same, fp8, copies := true, true, true
	for _, p := range s.Slices {
		t := own[p.Tensor]
		same = same && t.DType == first.DType && t.Scale == first.Scale
		fp8 = fp8 && t.DType == tensor.F8E4M3 && len(t.Shape) == 2 && tensor.StorageF8(t.Shape, tensor.F32) == tensor.F8E4M3B64
		copies = copies && t.Copies
		if !same && !copies {
			return d, false, Unsupported("dtype", "tensors %s (%v) and %s (%v) are parts of one weight and stored differently: use the file under ComfyUI's or BFL's names", Quote(s.Slices[0].Tensor), first.DType, Quote(p.Tensor), t.DType)
		}
	}
	switch {
	case same:
		return first.DType, false, nil
	case fp8:
		return tensor.F8E4M3B64, true, nil
	}
	return tensor.F32, true, nil
}
