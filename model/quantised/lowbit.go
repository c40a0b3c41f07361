// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"encoding/binary"
	"math"

	"github.com/distorch/distorch/model/tensor"
)

// narrowRows joins codes of 4 or 6 bits, as they are in the file, with the scales
// of their row and of their columns. Codes of 5 bits become codes of 6 bits.
type narrowRows struct {
	byRow
	levels *levels // nil where codes are int8 codes of 4 bits
}

// relativeColumns are those that have a scale of their own in a block.
const relativeColumns = 16

// narrow is the block type in which codes can stay as narrow as they are in the
// file; to itself where they cannot.
func narrow(to tensor.DType, x *levels) tensor.DType {
	types := map[tensor.DType][3]tensor.DType{
		tensor.I8H16:  {tensor.I4H16, tensor.I4SH16, tensor.I6SH16},
		tensor.I8H64:  {tensor.I4H64, tensor.I4SH64, tensor.I6SH64},
		tensor.I8H256: {tensor.I4H256, tensor.I4SH256, tensor.I6SH256},
	}
	of, rotated := types[to]
	switch {
	case !rotated || x != nil && (!x.uniform || x.relative != tensor.F8E4M3 || x.group%relativeColumns != 0):
		return to
	case x == nil:
		return of[0]
	case x.bits == 4:
		return of[1]
	}
	return of[2]
}

func (m *narrowRows) joint(codes input, more ...input) *joint {
	j := m.byRow.joint(codes, more...)
	j.make = m.rows
	return j
}

func (m *narrowRows) rows(dst []byte, _, n int64, in [][]byte) error {
	scales, err := m.factors(n, in)
	if err != nil {
		return err
	}
	packed, row := int64(len(in[0]))/n, int64(len(dst))/n
	var widened []byte
	for i := range n {
		codes := in[0][i*packed:][:packed]
		low, high := codes[:m.k/2], codes[m.k/2:]
		var relative []byte
		if m.levels != nil {
			relative = in[1][i*m.levels.size:][:m.levels.size]
			if m.levels.bits == 5 {
				widened = appendWidenedPlane(widened[:0], high)
				high = widened
			}
		}
		if err := m.join(dst[i*row:][:row], low, high, relative, scales[min(i, int64(len(scales)-1))]); err != nil {
			return err
		}
	}
	return nil
}

// appendWidenedPlane appends the top two bits of 6-bit codes for a plane with the top bit of 5-bit codes. The level
// c − 16 of 5 bits is the level (c + 16) − 32 of 6 bits, so the low four bits stay and the top bits grow by 1.
func appendWidenedPlane(dst, plane []byte) []byte {
	for _, b := range plane {
		v := uint16(b) // The next lines move bit i to bit 2i.
		v = (v | v<<4) & 0x0f0f
		v = (v | v<<2) & 0x3333
		v = (v | v<<1) & 0x5555
		dst = binary.LittleEndian.AppendUint16(dst, v+0x5555)
	}
	return dst
}

// join writes a row. low has the low four bits of each code, and high the top two bits, if the codes have any.
func (m *narrowRows) join(dst, low, high, relative []byte, scale float32) error {
	n, _ := m.to.Block()
	for at := int64(0); at < m.k; at += int64(n) {
		binary.LittleEndian.PutUint32(dst, math.Float32bits(scale))
		dst = dst[4:]
		if m.levels != nil {
			for g := range n / relativeColumns {
				s := relative[(at+int64(g)*relativeColumns)/m.levels.group]
				if s&0x7f == 0x7f {
					return notFinite(m.levels.name, float32(math.NaN()))
				}
				dst[g] = s
			}
			dst = dst[n/relativeColumns:]
		}
		dst = dst[copy(dst, low[at/2:][:n/2]):]
		if len(high) > 0 {
			dst = dst[copy(dst, high[at/4:][:n/4]):]
		}
	}
	return nil
}
