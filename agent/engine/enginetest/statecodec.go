// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package enginetest

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// stateCase is one input of the state codec.
type stateCase struct {
	name string
	size
	bits int
	// change replaces the random state x and copy at a position. It may be nil.
	change func(row, channel int, x, base float32) (float32, float32)
}

func listStateCases() []stateCase {
	withValue := func(v float64) func(int, int, float32, float32) (float32, float32) {
		return func(row, channel int, x, base float32) (float32, float32) {
			if row == 7 && channel == 3 {
				return float32(v), base
			}
			return x, base
		}
	}
	return []stateCase{
		{"no rows", size{1, 0, 64}, 3, nil},
		{"one value", size{1, 1, 1}, 2, nil},
		{"one ordinary row", size{2, 5, 64}, 3, nil},
		{"full and partial tiles", size{2, 275, 70}, 3, nil},
		{"2 bits", size{1, 33, 320}, 2, nil},
		{"4 bits", size{1, 256, 64}, 4, nil},
		{"5 bits", size{1, 40, 192}, 5, nil},
		{"6 bits", size{1, 77, 128}, 6, nil},
		{"no difference", size{1, 9, 64}, 3, func(_, _ int, x, _ float32) (float32, float32) { return x, x }},
		{"constant", size{1, 20, 96}, 3, func(int, int, float32, float32) (float32, float32) { return 1, 0.3 }},
		{"channels from denormal to huge", size{1, 20, 176}, 4, func(_, channel int, x, base float32) (float32, float32) {
			scale := float32(math.Ldexp(1, channel-135))
			return x * scale, base * scale
		}},
		{"massive rows", size{1, 60, 64}, 3, func(row, _ int, x, base float32) (float32, float32) {
			if row%11 == 0 {
				x *= 1024
			}
			return x, base
		}},
		{"NaN in one of two tiles", size{1, 262, 64}, 3, withValue(math.NaN())},
		{"infinity", size{1, 9, 64}, 2, withValue(math.Inf(-1))},
		{"too large", size{1, 9, 64}, 4, withValue(0x1p51)},
	}
}

// StateCodec requires state_encode and state_decode to be bit-identical to the portable codec on every
// session. It also decodes arbitrary words.
func StateCodec(t *testing.T, sessions map[string]engine.Session) {
	for _, c := range listStateCases() {
		for _, compute := range []tensor.DType{tensor.F32, tensor.BF16} {
			seg := c.buildSegment(t, compute)
			operands := c.drawOperands(seg)
			want := reference(t, seg, operands)
			for name, s := range sessions {
				for i, raw := range Execute(t, s, seg, operands) {
					if err := compareWords(decode(t, raw, tensor.F32), want[i]); err != nil {
						t.Errorf("%s, %v, %s: output %s: %v", c.name, compute, name, seg.Values[seg.Outputs[i]].Name, err)
					}
				}
			}
		}
	}
}

// stateMargin is the number of channels beside the state and the copy, which make them strided views.
const stateMargin = 3

// buildSegment returns a segment that encodes a state, decodes the result, and decodes the input "words".
func (c stateCase) buildSegment(t testing.TB, compute tensor.DType) *graph.Segment {
	t.Helper()
	var s sketch
	view := func(name string, kind graph.Kind) (part, margin graph.ValueID) {
		part, margin = s.value(name+"_part", kind, c.b, c.s, c.d), s.value(name+"_margin", kind, c.b, c.s, stateMargin)
		s.split(2, s.in(name, kind, c.b, c.s, c.d+stateMargin), part, margin)
		return part, margin
	}
	x, _ := view("x", graph.Compute)
	base, margin := view("copy", graph.F32)
	attrs := graph.Attrs{Bits: c.bits}
	coded := []int64{c.b, (c.s + graph.StateTileRows - 1) / graph.StateTileRows, graph.StateTileWords(c.d, c.bits)}
	codes := s.node(graph.OpStateEncode, attrs, s.value("codes", graph.F32, coded...), x, base)
	arbitrary := s.node(graph.OpStateDecode, attrs, s.value("arbitrary", graph.F32, c.b, c.s, c.d), s.in("words", graph.F32, coded...), base)
	s.Outputs = append(s.Outputs, codes, arbitrary)
	decoded := s.node(graph.OpStateDecode, attrs, s.value("decoded_part", graph.F32, c.b, c.s, c.d), codes, base)
	s.concat("decoded", 2, []int64{c.b, c.s, c.d + stateMargin}, decoded, margin)
	return s.segment(t, compute)
}

func (c stateCase) drawOperands(seg *graph.Segment) Operands {
	o, rng := Draw(seg, false), rand.New(rand.NewPCG(uint64(c.s), uint64(c.d)))
	x, base, words, stride := o["x"], o["copy"], o["words"], int(c.d)+stateMargin
	for i := range x {
		base[i] = float32(rng.NormFloat64()) // with all 24 bits, so that sums are rounded
		if c.change != nil {
			x[i], base[i] = c.change(i/stride, i%stride, x[i], base[i])
		}
	}
	for i := range words {
		words[i] = math.Float32frombits(rng.Uint32())
	}
	if len(words) > 0 { // two outliers name row 0
		words[0], words[2] = 0, math.Float32frombits(0xFFFFFF00)
	}
	return o
}

// compareWords returns an error for the first word that differs. It distinguishes NaN payloads.
func compareWords(got, want []float32) error {
	for i := range want {
		if g, w := math.Float32bits(got[i]), math.Float32bits(want[i]); g != w {
			return fmt.Errorf("word %d is %#08x, want %#08x", i, g, w)
		}
	}
	return nil
}
