// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"encoding/binary"
	"math"

	"github.com/distorch/distorch/model/tensor"
)

// joint makes rows of a weight from rows of tensors of the file.
type joint struct {
	row    int64 // bytes of one as made
	inputs []input
	// make fills dst with n rows from first on. An input begins at the unit of
	// rows in which the first one lies.
	make func(dst []byte, first, n int64, in [][]byte) error
}

// input is a tensor of the file: unit rows of the weight need size bytes of it.
type input struct {
	name       string
	unit, size int64
}

// stretch bounds the bytes of the file that are held at a time, a row aside.
const stretch = 1 << 20

// rows fills dst with whole rows from first on.
func (j *joint) rows(dst []byte, first int64, read Reader) error {
	per, perRow := int64(1), int64(0)
	for _, i := range j.inputs {
		perRow += i.size / i.unit
	}
	per = max(per, stretch/max(perRow, 1))
	in := make([][]byte, len(j.inputs))
	for n := int64(len(dst)) / j.row; n > 0; {
		count := min(n, per)
		for k, i := range j.inputs {
			from, to := first/i.unit, (first+count-1)/i.unit+1
			if need := (to - from) * i.size; int64(cap(in[k])) < need {
				in[k] = make([]byte, need)
			} else {
				in[k] = in[k][:need]
			}
			if err := read(in[k], i.name, from*i.size); err != nil {
				return err
			}
		}
		if err := j.make(dst[:count*j.row], first, count, in); err != nil {
			return err
		}
		dst, first, n = dst[count*j.row:], first+count, n-count
	}
	return nil
}

// ReadAt fills dst with bytes of a made weight (IsComputed) from an offset on.
func (w *Weight) ReadAt(dst []byte, offset int64, read Reader) error {
	j := w.made
	for len(dst) > 0 {
		first, inside := offset/j.row, offset%j.row
		n := int64(len(dst)) / j.row * j.row
		if inside == 0 && n > 0 {
			if err := j.rows(dst[:n], first, read); err != nil {
				return err
			}
		} else { // a part of a row
			row := make([]byte, j.row)
			if err := j.rows(row, first, read); err != nil {
				return err
			}
			n = int64(copy(dst, row[inside:]))
		}
		dst, offset = dst[n:], offset+n
	}
	return nil
}

// f8Block are the codes of a block of F8_E4M3_B64.
const f8Block = 64

// byRow joins codes of one byte with the scale of their row.
type byRow struct {
	to    tensor.DType // blocks of a float32 scale and codes, or F32 for int8 codes
	k     int64
	group int // in which int8 codes were rotated, 1 for none

	scales Tensor  // one for each row; without a name there is
	scale  float32 // one for all

	// unpack writes a row's codes; nil where they lie in the file as they are.
	unpack func(codes, packed, relative []byte) error
}

func (m *byRow) joint(codes input, more ...input) *joint {
	inputs := append([]input{codes}, more...)
	if m.scales.Name != "" {
		inputs = append(inputs, input{m.scales.Name, 1, int64(m.scales.DType.Size())})
	}
	return &joint{m.to.RowBytes(m.k), inputs, m.rows}
}

func (m *byRow) rows(dst []byte, _, n int64, in [][]byte) error {
	scales, err := m.factors(n, in)
	if err != nil {
		return err
	}
	var unpacked []byte
	if m.unpack != nil {
		unpacked = make([]byte, m.k)
	}
	packed, row := int64(len(in[0]))/n, int64(len(dst))/n
	for i := range n {
		codes := in[0][i*packed:][:packed]
		if m.unpack != nil {
			var relative []byte
			if len(in) > 1 {
				width := int64(len(in[1])) / n
				relative = in[1][i*width:][:width]
			}
			if err := m.unpack(unpacked, codes, relative); err != nil {
				return err
			}
			codes = unpacked
		}
		m.join(dst[i*row:][:row], codes, scales[min(i, int64(len(scales)-1))])
	}
	return nil
}

// factors are the scales of n rows, or one for all.
func (m *byRow) factors(n int64, in [][]byte) ([]float32, error) {
	if m.scales.Name == "" {
		return []float32{m.scale}, nil
	}
	out := make([]float32, n)
	if err := tensor.ToF32(out, in[len(in)-1], m.scales.DType); err != nil {
		return nil, err
	}
	for _, x := range out {
		if !finite(x) {
			return nil, notFinite(m.scales.Name, x)
		}
	}
	return out, nil
}

// join writes a row.
func (m *byRow) join(dst, codes []byte, scale float32) {
	if m.to == tensor.F32 {
		v := make([]float32, m.k)
		tensor.DequantiseInt8(v, codes, scale, m.group)
		tensor.PutF32(dst, v)
		return
	}
	elements, size := m.to.Block()
	bits := math.Float32bits(scale)
	for len(codes) > 0 {
		binary.LittleEndian.PutUint32(dst, bits)
		copy(dst[4:size], codes[:elements])
		dst, codes = dst[size:], codes[elements:]
	}
}
