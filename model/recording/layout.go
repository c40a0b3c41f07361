// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// itemSizes are the sizes in bytes of the dtypes that a graph may use, by PyTorch's names.
var itemSizes = map[string]int64{
	"bool": 1, "uint8": 1, "int8": 1, "float8_e4m3fn": 1, "float8_e5m2": 1,
	"int16": 2, "float16": 2, "bfloat16": 2,
	"int32": 4, "float32": 4,
	"int64": 8, "float64": 8, "complex64": 8,
	"complex128": 16,
}

// weightDTypes are the dtypes in which a graph may read a weight.
var weightDTypes = map[string]tensor.DType{
	"float32": tensor.F32, "bfloat16": tensor.BF16, "float16": tensor.F16,
	"bool": tensor.Bool, "uint8": tensor.U8, "int8": tensor.I8, "int16": tensor.I16, "int32": tensor.I32, "int64": tensor.I64,
	"float8_e4m3fn": tensor.F8E4M3, "float8_e5m2": tensor.F8E5M2, "float64": tensor.F64, "complex64": tensor.C64,
}

// IsConvertedTo reports whether agents convert any floating-point or quantised tensor to a dtype. A
// weight of another dtype must be stored in exactly that dtype.
func IsConvertedTo(d tensor.DType) bool {
	return d == tensor.F32 || d == tensor.BF16 || d == tensor.F16
}

// layout describes a strided tensor. Its JSON is [dtype, shape, strides, offset], in elements.
type layout struct {
	dtype          string
	shape, strides []int64
	offset         int64

	elements int64
	end      tensor.Bytes // of the last element, from the start of the memory; 0 if there is none
}

// decodeTuple decodes a JSON array with exactly one element for each field.
func decodeTuple(data []byte, fields ...any) error {
	parts := slices.Clone(fields) // Unmarshal decodes into the pointers that it finds in a slice
	if err := json.Unmarshal(data, &parts); err != nil {
		return err
	}
	if len(parts) != len(fields) {
		return fmt.Errorf("%.60s has %d elements instead of %d", data, len(parts), len(fields))
	}
	for i, part := range parts {
		if part != nil {
			continue
		}
		// A null has replaced the pointer, so the field has not checked it yet.
		if err := json.Unmarshal([]byte("null"), fields[i]); err != nil {
			return err
		}
	}
	return nil
}

// UnmarshalJSON decodes and checks a layout.
func (l *layout) UnmarshalJSON(data []byte) error {
	if err := decodeTuple(data, &l.dtype, &l.shape, &l.strides, &l.offset); err != nil {
		return err
	}
	if err := l.measure(); err != nil {
		return fmt.Errorf("layout %.120s: %w", data, err)
	}
	return nil
}

// MarshalJSON encodes a layout.
func (l *layout) MarshalJSON() ([]byte, error) {
	return json.Marshal([]any{l.dtype, append([]int64{}, l.shape...), append([]int64{}, l.strides...), l.offset})
}

// measure checks the layout against the limits, and sets elements and end.
func (l *layout) measure() error {
	size := itemSizes[l.dtype]
	switch {
	case size == 0:
		return errors.New("unknown dtype")
	case len(l.shape) > maxRank || len(l.shape) != len(l.strides):
		return fmt.Errorf("it needs one stride for each of at most %d dimensions", maxRank)
	case l.offset < 0:
		return errors.New("negative offset")
	}
	elements, last := 1.0, float64(l.offset) // exact below the limits, and cannot overflow
	empty := false
	for i, n := range l.shape {
		if n < 0 || l.strides[i] < 0 {
			return errors.New("negative size or stride")
		}
		empty = empty || n == 0
		elements *= float64(max(n, 1))
		last += float64(max(n-1, 0)) * float64(l.strides[i])
	}
	if elements > maxElements || last >= maxElements {
		return fmt.Errorf("more than %d elements", int64(maxElements))
	}
	if !empty {
		l.elements, l.end = int64(elements), tensor.Bytes((int64(last)+1)*size)
	}
	return nil
}

// contiguousLayout returns the row-major layout of a shape.
func contiguousLayout(dtype string, shape []int64) (*layout, error) {
	l := &layout{dtype: dtype, shape: shape, strides: make([]int64, len(shape))}
	if err := l.measure(); err != nil { // bounds the products below
		return nil, err
	}
	stride := int64(1)
	for i := len(shape) - 1; i >= 0; i-- {
		l.strides[i] = stride
		stride *= shape[i]
	}
	return l, l.measure()
}

// bytes returns the size of the elements, which a broadcast view has more of than its memory.
func (l *layout) bytes() tensor.Bytes { return tensor.Bytes(l.elements * itemSizes[l.dtype]) }

// size returns the extent of a dimension that is counted from the end, or 1 if there is none.
func (l *layout) size(fromEnd int) int64 {
	if fromEnd >= len(l.shape) {
		return 1
	}
	return l.shape[len(l.shape)-1-fromEnd]
}
