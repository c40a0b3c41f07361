// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"encoding/binary"
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

// values reads rows of a LoRA file's tensor as float32. A vector has rows of one element.
func values(f checkpoint.File, name string, first, n, width int64) ([]float32, error) {
	t, ok := f.Lookup(name)
	if !ok {
		return nil, fmt.Errorf("%s: tensor %s is missing; the file has changed since it was deployed", f.Path(), plaintext.Quote(name))
	}
	return rowsOf(f, t, first, n, width)
}

// rowsOf reads n rows of width elements from row first on.
func rowsOf(f checkpoint.File, t checkpoint.Tensor, first, n, width int64) ([]float32, error) {
	row, err := tensor.Shape{width}.Bytes(t.DType)
	if err != nil {
		return nil, fmt.Errorf("%s: tensor %s: %w", f.Path(), plaintext.Quote(t.Name), err)
	}
	if (first+n)*int64(row) > int64(t.Size) {
		return nil, fmt.Errorf("%s: tensor %s is %v, rows %d to %d of %d elements are wanted; the file has changed since it was deployed", f.Path(), plaintext.Quote(t.Name), t.Shape, first, first+n, width)
	}
	raw := make([]byte, n*int64(row))
	if err := f.ReadAt(raw, t, first*int64(row)); err != nil {
		return nil, fmt.Errorf("read tensor %s of %s: %w", plaintext.Quote(t.Name), f.Path(), err)
	}
	out := make([]float32, n*width)
	return out, tensor.ToF32(out, raw, t.DType)
}

// number reports whether one element of d can be read as a scalar.
func number(d tensor.DType) bool {
	switch d {
	case tensor.F64, tensor.F32, tensor.BF16, tensor.F16, tensor.F8E4M3, tensor.F8E5M2,
		tensor.I64, tensor.U64, tensor.I32, tensor.U32, tensor.I16, tensor.U16, tensor.I8, tensor.U8:
		return true
	}
	return false
}

// readNumber reads a scalar tensor of any numeric dtype.
func readNumber(f checkpoint.File, name string) (float64, error) {
	t, ok := f.Lookup(name)
	if !ok || !number(t.DType) || t.Size != tensor.Bytes(t.DType.Size()) {
		return 0, fmt.Errorf("%s: tensor %s is no longer one number; the file has changed since it was deployed", f.Path(), plaintext.Quote(name))
	}
	raw := make([]byte, 8)
	if err := f.ReadAt(raw[:t.Size], t, 0); err != nil {
		return 0, fmt.Errorf("read tensor %s of %s: %w", plaintext.Quote(name), f.Path(), err)
	}
	bits := binary.LittleEndian.Uint64(raw) // the unread bytes are zero
	switch t.DType {
	case tensor.F64:
		return math.Float64frombits(bits), nil
	case tensor.I64:
		return float64(int64(bits)), nil
	case tensor.I32:
		return float64(int32(bits)), nil
	case tensor.I16:
		return float64(int16(bits)), nil
	case tensor.I8:
		return float64(int8(bits)), nil
	case tensor.U64, tensor.U32, tensor.U16, tensor.U8:
		return float64(bits), nil
	}
	v := make([]float32, 1)
	err := tensor.ToF32(v, raw[:t.Size], t.DType)
	return float64(v[0]), err
}

// scale returns a pair's factor: alpha/rank, or 1 without an alpha.
func (o *Overlay) scale(use int, p Pair) float32 {
	switch {
	case p.AlphaValue != nil:
		return *p.AlphaValue / float32(p.Rank())
	case p.Alpha == "":
		return 1
	}
	return o.alphas[use][p.Alpha] / float32(p.Rank())
}

// down computes rows of the vertically stacked down matrices of all added uses. Each is padded with zeros to its
// rank in m.
func (o *Overlay) down(v []float32, m ComputedWeight, at, n, width int64) error {
	begin := int64(0)
	for l, u := range o.model.Added {
		end := begin + int64(m.ranks[l])
		for _, t := range o.terms(u, m) {
			from, to := max(begin, at), min(begin+t.rank(), at+n)
			if from < to {
				if err := t.down(o, u, from-begin, to-from, width, v[(from-at)*width:(to-at)*width]); err != nil {
					return err
				}
			}
			begin += t.rank()
		}
		begin = end
	}
	return nil
}

// up computes rows of the horizontally stacked up matrices of all added uses, multiplied by their factors. If
// m.bias is set, one column per use follows with its bias difference.
func (o *Overlay) up(v []float32, m ComputedWeight, at, n, width int64) error {
	begin := int64(0)
	for l, u := range o.model.Added {
		end := begin + int64(m.ranks[l])
		for _, t := range o.terms(u, m) {
			if err := t.up(o, u, at, n, width, v[begin:]); err != nil {
				return err
			}
			begin += t.rank()
		}
		begin = end
	}
	if !m.bias {
		return nil
	}
	for l, u := range o.model.Added {
		for _, d := range o.model.Uses[u].Patch.Full[biasOf(m.target)] {
			from, to := max(d.First, at), min(d.First+d.Rows, at+n)
			if from >= to {
				continue
			}
			all, err := values(o.files[u], d.Tensor.Name, d.From+from-d.First, to-from, 1)
			if err != nil {
				return err
			}
			for i, x := range all {
				v[(from-at+int64(i))*width+begin+int64(l)] += x
			}
		}
	}
	return nil
}

// terms returns the differences of one use that belong in m.
func (o *Overlay) terms(use int, m ComputedWeight) (out []term) {
	for _, t := range o.model.Uses[use].Patch.terms(m.target) {
		if t.at() == (group{m.first, m.count}) {
			out = append(out, t)
		}
	}
	return out
}

func biasOf(weight string) string { return strings.TrimSuffix(weight, ".weight") + ".bias" }
