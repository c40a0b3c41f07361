// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package refexec

import (
	"math"

	"github.com/distorch/distorch/internal/kernels/statecodec"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// codeState computes state_encode or state_decode. in is the state or the codes, and base is the copy.
// It computes in f32, because the format defines every rounding.
func codeState(st *graph.Step, shape tensor.Shape, in, base []float32) (out []float32) {
	length, width := int(shape[1]), int(shape[2])
	codec := statecodec.New(width, st.Attrs.Bits, statecodec.Portable())
	words, scratch := make([]uint32, codec.Words()), make([]float32, codec.ScratchLen())
	view := func(v []float32) statecodec.Rows { return statecodec.Rows{F32: v, Stride: width} }
	for item := range int(shape[0]) {
		for first := 0; first < length; first += graph.StateTileRows {
			at, rows := (item*length+first)*width, min(graph.StateTileRows, length-first)
			if st.Op == graph.OpStateEncode {
				codec.Encode(words, view(in[at:]), view(base[at:]), rows, scratch)
				for _, word := range words {
					out = append(out, math.Float32frombits(word))
				}
				continue
			}
			for i := range words {
				words[i] = math.Float32bits(in[i])
			}
			in, out = in[len(words):], append(out, make([]float32, rows*width)...)
			codec.Decode(view(out[at:]), words, view(base[at:]), rows, scratch)
		}
	}
	return out
}
