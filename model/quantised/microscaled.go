// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"encoding/binary"
	"math"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// Scales of mxfp8 and nvfp4 lie in tiles of 128 rows and 4 columns, as NVIDIA's
// matrix units take them: a weight's scales are padded to whole tiles.
const tileRows = 128

// tiled is the place of a scale within its row of tiles.
func tiled(row, column int64) int64 {
	return column/4*512 + row%32*16 + row%tileRows/32*4 + column%4
}

// tiles are the scales of R×C blocks as an input, and the columns they have; 0
// where the tensor is none.
func tiles(s Tensor, rows, columns int64) (input, int64) {
	r, c := (rows+tileRows-1)/tileRows*tileRows, (columns+3)/4*4
	if n, err := s.Shape.Elements(); err != nil || n != r*c || s.DType.Size() != 1 {
		return input{}, 0
	}
	return input{s.Name, tileRows, tileRows * c}, c
}

// mxfp8 is F8_E4M3 with a power of two for 32 columns.
func (r *reader) mxfp8(w *Weight, l *layer) (*Refusal, error) {
	const block = 32
	s, ok := l.beside[weightScale]
	if !ok {
		return missing(l, weightScale), nil
	}
	if len(w.Shape) != 2 || w.DType != tensor.F8E4M3 && w.DType != tensor.U8 || w.Shape[1]%block != 0 {
		return broken("layer %s is described as mxfp8, and its weight is %v %v: must be F8_E4M3 with rows of whole blocks of %d; download the file again", plaintext.Quote(l.name), w.DType, w.Shape, block), nil
	}
	k := w.Shape[1]
	in, c := tiles(s, w.Shape[0], k/block)
	if c == 0 || s.DType != tensor.U8 && s.DType != tensor.F8E8M0 {
		return broken("scale %s is %v %v, which does not fit its weight of %v; download the file again", plaintext.Quote(s.Name), s.DType, s.Shape, w.Shape), nil
	}
	w.made = &joint{tensor.F8MX32.RowBytes(k), []input{{w.Name, 1, k}, in}, func(dst []byte, first, n int64, in [][]byte) error {
		base := first / tileRows * tileRows
		for row := first; row < first+n; row++ {
			scales := in[1][(row-base)/tileRows*tileRows*c:]
			for b := range k / block {
				e := scales[tiled(row, b)]
				if e == 255 {
					return notFinite(s.Name, float32(math.NaN()))
				}
				dst[0] = e
				copy(dst[1:1+block], in[0][(row-first)*k+b*block:])
				dst = dst[1+block:]
			}
		}
		return nil
	}}
	w.Shape, w.DType = tensor.Shape{r.rowsOf(l, block), k}, tensor.F8MX32
	return nil, nil
}

// nvfp4 is E2M1 with a scale of F8_E4M3 for 16 columns and one for all.
func (r *reader) nvfp4(w *Weight, l *layer) (*Refusal, error) {
	const block = 16
	s, ok := l.beside[weightScale]
	if !ok {
		return missing(l, weightScale), nil
	}
	whole, ok := l.beside[tensorScale]
	if !ok {
		return missing(l, tensorScale), nil
	}
	if len(w.Shape) != 2 || w.DType != tensor.U8 || w.Shape[1]%(block/2) != 0 {
		return broken("layer %s is described as nvfp4, and its weight is %v %v: must be U8 with rows of whole blocks of %d bytes; download the file again", plaintext.Quote(l.name), w.DType, w.Shape, block/2), nil
	}
	x := &nvfp4Rows{k: 2 * w.Shape[1], name: s.Name}
	in, c := tiles(s, w.Shape[0], x.k/block)
	if c == 0 || s.DType != tensor.U8 && s.DType != tensor.F8E4M3 {
		return broken("scale %s is %v %v, which does not fit its weight of %v; download the file again", plaintext.Quote(s.Name), s.DType, s.Shape, w.Shape), nil
	}
	v, refused, err := r.one(whole)
	if refused != nil || err != nil {
		return refused, err
	}
	x.scale, x.c = v, c
	inputs := []input{{w.Name, 1, w.Shape[1]}, in}
	to := tensor.F4NV64
	if f, ok := l.beside[inputFactors]; ok {
		if n, err := f.Shape.Elements(); err != nil || n > x.k || n <= x.k-block || !float(f.DType) {
			return broken("%s is %v %v, which does not fit its weight of %d columns; download the file again", plaintext.Quote(f.Name), f.DType, f.Shape, x.k), nil
		}
		n, _ := f.Shape.Bytes(f.DType)
		inputs = append(inputs, input{f.Name, max(w.Shape[0], 1), int64(n)})
		x.factors, to = f, tensor.F32
	}
	if x.k%64 != 0 {
		to = tensor.F32
	}
	x.to = to
	w.made = &joint{to.RowBytes(x.k), inputs, x.rows}
	w.Shape, w.DType = tensor.Shape{r.rowsOf(l, block), x.k}, to
	return nil, nil
}

// nvfp4Rows makes blocks of F4_NV64, or F32 where rows are no whole blocks or the
// layer's inputs have factors: x·p times W is x times p·W.
type nvfp4Rows struct {
	to      tensor.DType
	k, c    int64
	name    string
	scale   float32
	factors Tensor
}

func (x *nvfp4Rows) rows(dst []byte, first, n int64, in [][]byte) error {
	factors := make([]float32, x.k)
	if x.factors.Name != "" {
		if err := tensor.ToF32(factors[:len(in[2])/x.factors.DType.Size()], in[2], x.factors.DType); err != nil {
			return err
		}
	}
	blocks := (x.k + 63) / 64
	row, values := make([]byte, tensor.F4NV64.RowBytes(64*blocks)), make([]float32, 64*blocks)
	base := first / tileRows * tileRows
	for i := range n {
		scales := in[1][(first+i-base)/tileRows*tileRows*x.c:]
		codes := in[0][i*x.k/2:][:x.k/2]
		out := row
		if x.to != tensor.F32 {
			out = dst[i*int64(len(row)):]
		}
		for b := range blocks {
			block := out[b*40:][:40]
			binary.LittleEndian.PutUint32(block, math.Float32bits(x.scale))
			for g := range int64(4) {
				if 4*b+g >= x.k/16 {
					break
				}
				s := scales[tiled(first+i, 4*b+g)]
				if s&0x7f == 0x7f {
					return notFinite(x.name, float32(math.NaN()))
				}
				block[4+g] = s
			}
			copy(block[8:], codes[32*b:])
		}
		if x.to != tensor.F32 {
			continue
		}
		if err := tensor.ToF32(values, row, tensor.F4NV64); err != nil {
			return err
		}
		if x.factors.Name != "" {
			for k, f := range factors {
				values[k] *= f
			}
		}
		tensor.PutF32(dst[i*4*x.k:], values[:x.k])
	}
	return nil
}
