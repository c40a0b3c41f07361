// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rowtest

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/tensor"
)

// withFormats returns each pair once for every format in which some block multiplies its weight.
func (t *Test) withFormats(pairs []pair) (out []pair) {
	choice := linear.Choice{Kernels: t.Kernels}
	for _, p := range pairs {
		formats := t.Formats[p.whole.name]
		if p.whole.op != graph.OpLinear || len(formats) == 0 {
			out = append(out, p)
			continue
		}
		for _, w := range formats {
			p.codes = tensor.Invalid
			if choice.Role(w, p.whole.in) != "" {
				p.codes = w.DType.Int8Blocks()
			}
			out = append(out, p)
		}
	}
	return out
}

// sampleRows is the number of distinct rows of a quantised test matrix.
const sampleRows = 256

// packCodes is pack for a quantised matrix and its optional bias. Random bytes are not valid scales, so
// the matrix repeats the rows of a sample.
func (b *bench) packCodes(ctx context.Context, prog engine.Program, to engine.Buffer, weights []engine.Weight) error {
	matrix := &weights[0]
	sample := linear.SampleOf(b.codes, sampleRows, matrix.Shape[1])
	matrix.Scale, matrix.InputScale = sample.Scale, sample.InputScale
	period := tensor.Bytes(len(sample.Bytes))
	host, err := b.take(b.session.HostBuffer, period)
	if err != nil {
		return err
	}
	copy(host.Host(), sample.Bytes)

	// The bias comes first, so that a part of it has the same values as in the whole.
	start := tensor.Bytes(0)
	if len(weights) > 1 {
		end := weights[1].Offset + tensor.Bytes(weights[1].Shape[0]*int64(b.dtype.Size()))
		start = graph.Aligned(end)
	}
	matrix.Offset += start
	end := matrix.Offset + tensor.Bytes(matrix.Shape[0]*b.codes.RowBytes(matrix.Shape[1]))
	raw, err := b.filled(end)
	if err != nil {
		return err
	}
	for at := start; at < end; at += period {
		b.last = b.session.Copy(raw, at, host, 0, min(period, end-at), b.last)
	}
	return b.packFrom(ctx, prog, to, raw, weights)
}
