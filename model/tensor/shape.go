// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensor

import (
	"fmt"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"
)

// Shape is the extent of each dimension, slowest first (row-major). The empty
// shape is a scalar of one element.
type Shape []int64

// Elements returns the product of the dimensions. It returns an error for a negative dimension or an overflow of
// int64. A shape with a zero dimension has no elements, however large the others are.
func (s Shape) Elements() (int64, error) {
	n, empty := uint64(1), false
	overflow := false
	for i, d := range s {
		if d < 0 {
			return 0, fmt.Errorf("shape %v: dimension %d is negative", s, i)
		}
		if d == 0 {
			empty = true
		}
		hi, lo := bits.Mul64(n, uint64(d))
		if hi != 0 || lo > math.MaxInt64 {
			overflow = true
			break
		}
		n = lo
	}
	if empty || slices.Contains(s, 0) {
		return 0, checkNonNegative(s)
	}
	if overflow {
		return 0, fmt.Errorf("shape %v: element count overflows 64 bits", s)
	}
	return int64(n), nil
}

// ReadAs reports whether row-major elements of shape s can be read in the shape as. Shapes of different ranks need
// only have equal numbers of elements, as a convolution kernel can be read as a matrix. Shapes of one rank must be
// equal, so that a transposed matrix is rejected.
func (s Shape) ReadAs(as Shape) bool {
	if len(s) == len(as) {
		return s.Equal(as)
	}
	n, err := s.Elements()
	m, other := as.Elements()
	return err == nil && other == nil && n == m
}

func checkNonNegative(s Shape) error {
	for i, d := range s {
		if d < 0 {
			return fmt.Errorf("shape %v: dimension %d is negative", s, i)
		}
	}
	return nil
}

// Bytes returns the size of a contiguous tensor of this shape and dtype. Packed elements (F4, F6) must fill whole
// bytes, as the safetensors format requires. For block types, the last dimension must be a multiple of
// DType.Block.
func (s Shape) Bytes(d DType) (Bytes, error) {
	n, err := s.Elements()
	if err != nil {
		return 0, err
	}
	if !d.Valid() {
		return 0, fmt.Errorf("shape %v: %v is not a dtype", s, d)
	}
	if d.Blocked() {
		return s.blocks(n, d)
	}
	hi, lo := bits.Mul64(uint64(n), uint64(d.Bits()))
	if hi >= 4 {
		return 0, fmt.Errorf("shape %v of %v: byte count overflows 64 bits", s, d)
	}
	if lo%8 != 0 {
		return 0, fmt.Errorf("shape %v of %v: %d bits do not fill whole bytes", s, d, lo)
	}
	return Bytes(hi<<61 | lo>>3), nil
}

// blocks is Bytes for n elements of a block type.
func (s Shape) blocks(n int64, d DType) (Bytes, error) {
	elements, size := d.Block()
	if last := len(s) - 1; last < 0 || s[last]%int64(elements) != 0 {
		return 0, fmt.Errorf("shape %v of %v: rows are not made of whole blocks of %d elements", s, d, elements)
	}
	hi, lo := bits.Mul64(uint64(n)/uint64(elements), uint64(size))
	if hi != 0 || lo > math.MaxInt64 {
		return 0, fmt.Errorf("shape %v of %v: byte count overflows 64 bits", s, d)
	}
	return Bytes(lo), nil
}

// Equal reports whether both shapes have the same dimensions.
func (s Shape) Equal(o Shape) bool { return slices.Equal(s, o) }

// Clone returns a copy that shares no memory with s.
func (s Shape) Clone() Shape { return slices.Clone(s) }

// String returns a text such as "[16,64]", or "[]" for a scalar.
func (s Shape) String() string {
	var b strings.Builder
	b.WriteByte('[')
	for i, d := range s {
		if i > 0 {
			b.WriteByte(',')
		}
		b.WriteString(strconv.FormatInt(d, 10))
	}
	b.WriteByte(']')
	return b.String()
}
