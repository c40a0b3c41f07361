// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// Product is a file's requirement for a layer's matrix product. Model records store its values.
type Product string

// The products.
const (
	// Unspecified is a weight that the file does not describe, such as a plain cast to fp8.
	Unspecified Product = ""
	// InCodes is a quantised layer that ComfyUI multiplies in its stored format.
	InCodes Product = "codes"
	// FullPrecision is a quantised layer that must be dequantised before it is multiplied.
	FullPrecision Product = "full"
)

// InvalidInputScale is Form.InputScale for a scale that is not a positive, finite number. Such a file
// still opens, because only fused kernels use input scales.
const InvalidInputScale = -1

// Names of the tensors that scale a layer's input.
const (
	inputScale = "input_scale"
	scaleInput = "scale_input" // of older files
)

// readProduct sets the Product and InputScale of a weight whose dtype is decided. It follows
// _load_quantized_module in ComfyUI's comfy/ops.py.
func (r *reader) readProduct(w *Weight, l *layer, d description) error {
	_, isInt8 := w.DType.Int8()
	scalesInput := w.DType == tensor.F8E4M3 && w.Scale != 0 || w.DType == tensor.F4NV64
	if !isInt8 && !scalesInput && w.DType != tensor.F8MX32 {
		return nil
	}
	w.Product = InCodes
	if r.demandsFullPrecision(l, d) {
		w.Product = FullPrecision
		return nil
	}
	if !scalesInput {
		return nil
	}
	s, ok := l.beside[inputScale]
	if !ok {
		s, ok = l.beside[scaleInput]
	}
	if !ok {
		// Without a scale, ComfyUI derives nvfp4's from all rows. The output would depend on the split.
		if w.DType == tensor.F4NV64 {
			w.Product = FullPrecision
		}
		return nil
	}
	v, refused, err := r.one(s)
	switch {
	case refused != nil && refused.Unsupported: // The kernels take one scale per layer.
		w.Product = FullPrecision
	case refused != nil || v <= 0:
		w.InputScale = InvalidInputScale
	default:
		w.InputScale = v
	}
	return err
}

// demandsFullPrecision reports whether a layer has full_precision_matrix_mult. Older files set it for
// all layers, with a marker tensor of two elements.
func (r *reader) demandsFullPrecision(l *layer, d description) bool {
	if d.from != "" {
		return !slices.Contains([]string{"", "null", "false", "0", `""`}, string(d.fields["full_precision_matrix_mult"]))
	}
	for prefix := l.name; prefix != ""; {
		prefix = prefix[:strings.LastIndexByte(strings.TrimSuffix(prefix, "."), '.')+1]
		if marker, ok := r.tensors[prefix+scaledMarker]; ok {
			n, err := marker.Shape.Elements()
			return err == nil && n == 2
		}
	}
	return false
}
