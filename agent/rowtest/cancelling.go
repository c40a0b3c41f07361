// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest

import (
	"math"
	"math/rand/v2"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// A product of 16-bit numbers is summed in float32 and rounded once. With ordinary numbers that
// rounding hides another order of summation in nearly all results, so a short test misses what a
// whole image shows. The operands in this file cancel exactly. Each result is then only the
// rounding error of its sum, which depends on the order.

// distinctRows is the number of rows after which an operand repeats.
const distinctRows = 61

// cancels reports whether the pair's linear layers get cancelling operands.
func (b *bench) cancels() bool { return b.dtype != tensor.F32 && b.codes == tensor.Invalid }

// cancellingRows returns rows whose second half is their first half, rotated and multiplied by
// sign. A row with sign 1 is therefore orthogonal to every row with sign -1.
func cancellingRows(columns int64, sign float32) []float32 {
	random := rand.New(rand.NewPCG(3, uint64(sign+1)))
	rows, half := make([]float32, distinctRows*columns), columns/2
	for row := rows; len(row) > 0; row = row[columns:] {
		for k := range half {
			// Eight binades make the sums inexact, and keep them within the range of f16.
			row[k] = float32(math.Ldexp(random.NormFloat64(), random.IntN(8)-6))
			row[half+(k+half/3)%half] = sign * row[k]
		}
	}
	return rows
}

// tinyBias returns values of the size of the rounding errors. A larger bias would hide them.
func tinyBias() []float32 {
	bias := make([]float32, distinctRows)
	for i := range bias {
		bias[i] = float32(math.Ldexp(float64(i+1), -24))
	}
	return bias
}

// repeat fills the bytes of a device buffer from start to end with a repeating pattern.
func (b *bench) repeat(to engine.Buffer, start, end tensor.Bytes, pattern []float32) error {
	period := tensor.Bytes(len(pattern) * b.dtype.Size())
	host, err := b.take(b.session.HostBuffer, period)
	if err != nil {
		return err
	}
	if err := tensor.PutFloats(host.Host()[:period], pattern, b.dtype); err != nil {
		return err
	}
	for at := start; at < end; at += period {
		b.last = b.session.Copy(to, at, host, 0, min(period, end-at), b.last)
	}
	return nil
}

// fillWeights writes a cancelling matrix, and a tiny bias behind it if there is one. Offsets within
// each select the same rows for a whole product and for a part of its features.
func (b *bench) fillWeights(raw engine.Buffer, weights []engine.Weight) error {
	columns, size := weights[0].Shape[1], tensor.Bytes(b.dtype.Size())
	if err := b.repeat(raw, 0, weights[0].Offset+size*tensor.Bytes(weights[0].Shape[0]*columns), cancellingRows(columns, -1)); err != nil || len(weights) == 1 {
		return err
	}
	firstRow := weights[0].Offset / tensor.Bytes(columns)
	return b.repeat(raw, weights[1].Offset-firstRow, raw.Bytes(), tinyBias())
}
