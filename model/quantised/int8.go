// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"math"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// packing is how the int8 layouts differ.
type packing struct {
	bits     int64 // of a code in the file
	rotated  bool  // always
	relative bool  // a scale for a few columns makes int8 codes of levels
}

// int8 reads a weight of int8 codes with a scale for each row, or of a packing that decodes to
// such codes.
func (r *reader) int8(w *Weight, l *layer, d description, p packing) (*Refusal, error) {
	stored := w.Shape
	if len(stored) != 2 || w.DType != tensor.I8 && (p.bits == 8 || w.DType != tensor.U8) || stored[1]*8%p.bits != 0 {
		return broken("layer %s is described as codes of %d bits, and its weight is %v %v; download the file again", plaintext.Quote(l.name), p.bits, w.DType, stored), nil
	}
	k := stored[1] * 8 / p.bits
	m := &byRow{k: k, group: 1}
	if refused := rotation(m, l, d, p.rotated); refused != nil {
		return refused, nil
	}
	kind := weightScale
	if p.relative {
		kind = channelScale
	}
	s, ok := l.beside[kind]
	if !ok {
		return missing(l, kind), nil
	}
	switch n, err := s.Shape.Elements(); {
	case err == nil && n == 1:
		v, refused, err := r.one(s)
		if refused != nil || err != nil {
			return refused, err
		}
		m.scale = v
	case !perRow(s, stored):
		return foreign("scale %s is %v %v, for an int8 weight of %v: only one scale per tensor or per row is supported", plaintext.Quote(s.Name), s.DType, s.Shape, stored), nil
	default:
		m.scales = s
	}
	inputs := []input{{w.Name, 1, stored[1]}}
	w.Shape = tensor.Shape{stored[0], k}
	var x *levels
	if p.relative {
		var refused *Refusal
		var err error
		if x, refused, err = r.levels(l, d, p.bits, w.Shape); refused != nil || err != nil {
			return refused, err
		}
		inputs = append(inputs, x.input)
	}
	w.DType, w.made = m.packed(p, x, inputs)
	return nil, nil
}

// packed makes a weight of codes of p.bits: of narrow blocks where there are such,
// else of int8 codes.
func (m *byRow) packed(p packing, x *levels, inputs []input) (tensor.DType, *joint) {
	if to := narrow(m.to, x); p.bits < 8 && to != m.to {
		m.to = to
		return to, (&narrowRows{*m, x}).joint(inputs[0], inputs[1:]...)
	}
	switch {
	case x != nil:
		m.unpack = x.unpack
	case p.bits == 4:
		m.unpack = func(codes, packed, _ []byte) error { nibbles(codes, packed, -8, true); return nil }
	}
	return m.to, m.joint(inputs[0], inputs[1:]...)
}

// rotation reads how a row was rotated, and chooses the blocks for it.
func rotation(m *byRow, l *layer, d description, always bool) *Refusal {
	rotated, group := always, int64(256)
	if refused := d.read("convrot", &rotated); refused != nil {
		return refused
	}
	if refused := d.read("convrot_groupsize", &group); refused != nil {
		return refused
	}
	m.to = tensor.F32 // where no block fits
	if !rotated && !always {
		if m.k%64 == 0 {
			m.to = tensor.I8B64
		}
		return nil
	}
	if group < 4 || group > tensor.MaxRotation || group&(group-1) != 0 || group&0x5555555555555555 == 0 || m.k%group != 0 {
		return foreign("layer %s is rotated in groups of %d, but only a power of 4 that divides its %d columns is supported", plaintext.Quote(l.name), group, m.k)
	}
	m.group = int(group)
	for _, to := range []tensor.DType{tensor.I8H16, tensor.I8H64, tensor.I8H256} {
		if n, _ := to.Block(); int64(n) == group {
			m.to = to
		}
	}
	return nil
}

// nibbles writes two codes for each byte, the even column's in the low four
// bits; signed ones are two's complement, others have add added.
func nibbles(codes, packed []byte, add int, signed bool) {
	for i, b := range packed {
		low, high := int8(b<<4)>>4, int8(b)>>4
		if !signed {
			low, high = int8(int(b&15)+add), int8(int(b>>4)+add)
		}
		codes[2*i], codes[2*i+1] = byte(low), byte(high)
	}
}

// levels make int8 codes of levels that have a scale for a few columns.
type levels struct {
	input
	bits     int64
	group    int64 // columns with one scale
	relative tensor.DType
	book     []float32 // by code
	uniform  bool      // book is none of the file
	name     string
}

func (r *reader) levels(l *layer, d description, bits int64, shape tensor.Shape) (*levels, *Refusal, error) {
	x := &levels{bits: bits, group: 16, uniform: true}
	if refused := d.read("group_size", &x.group); refused != nil {
		return nil, refused, nil
	}
	s, ok := l.beside[relativeScale]
	if !ok {
		return nil, missing(l, relativeScale), nil
	}
	x.name, x.relative = s.Name, s.DType
	if s.DType == tensor.U8 {
		x.relative = tensor.F8E4M3
	}
	if x.group < 1 || shape[1]%x.group != 0 || !s.Shape.Equal(tensor.Shape{shape[0], shape[1] / x.group}) || x.relative != tensor.F8E4M3 && x.relative != tensor.F32 {
		return nil, broken("scale %s is %v %v: must be F8_E4M3 or F32, one for %d of %d columns in each of %d rows; download the file again", plaintext.Quote(s.Name), s.DType, s.Shape, x.group, shape[1], shape[0]), nil
	}
	x.input = input{s.Name, 1, s.Shape[1] * int64(x.relative.Size())}
	x.book = make([]float32, 1<<bits)
	for i := range x.book {
		x.book[i] = float32(i - len(x.book)/2)
	}
	b, ok := l.beside[codebook]
	switch {
	case !ok && bits == 3: // This width has no uniform levels.
		return nil, missing(l, codebook), nil
	case !ok:
		return x, nil, nil
	case bits > 4:
		return nil, broken("%s belongs to a layer of %d bits, which has no codebook; download the file again", plaintext.Quote(b.Name), bits), nil
	case b.DType != tensor.F32 || !b.Shape.Equal(tensor.Shape{1 << bits}):
		return nil, broken("%s is %v %v: must be F32 [%d] in a layer of %d bits; download the file again", plaintext.Quote(b.Name), b.DType, b.Shape, 1<<bits, bits), nil
	}
	x.uniform = false
	raw := make([]byte, 4*len(x.book))
	if err := r.read(raw, b.Name, 0); err != nil {
		return nil, nil, err
	}
	if err := tensor.ToF32(x.book, raw, tensor.F32); err != nil {
		return nil, nil, err
	}
	for _, v := range x.book {
		if !finite(v) {
			return nil, broken("%v", notFinite(b.Name, v)), nil
		}
	}
	return x, nil, nil
}

// joinPlanes writes the unsigned codes of a packed row. The row has a plane for each of 4, 2 and 1 bits that the width
// of a code contains, in this order. The first plane holds the lowest bits of all codes, and a byte holds its first
// column in its lowest bits.
func joinPlanes(codes, packed []byte, bits int64) {
	clear(codes)
	shift := 0
	for width := 4; width > 0; width /= 2 {
		if bits&int64(width) == 0 {
			continue
		}
		mask := byte(1)<<width - 1
		for i := range codes {
			at := i * width
			codes[i] |= (packed[at>>3] >> (at & 7) & mask) << shift
		}
		packed, shift = packed[len(codes)*width/8:], shift+width
	}
}

// unpack writes round(level·scale) of a row, the product in float32, nearest
// even, within ±127.
func (x *levels) unpack(codes, packed, relative []byte) error {
	k := int64(len(codes))
	joinPlanes(codes, packed, x.bits)
	scales := make([]float32, k/x.group)
	if err := tensor.ToF32(scales, relative, x.relative); err != nil {
		return err
	}
	for g, s := range scales {
		part := codes[int64(g)*x.group:][:x.group]
		for i, c := range part {
			v := float64(float32(x.book[c] * s))
			if math.IsNaN(v) {
				return notFinite(x.name, s)
			}
			part[i] = byte(int8(math.RoundToEven(max(-127, min(127, v)))))
		}
	}
	return nil
}
