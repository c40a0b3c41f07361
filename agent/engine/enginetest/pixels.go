// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package enginetest

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// frames returns a strided view [f,h,w,c] of the input x.
func (s *sketch) frames(f, h, w, c int64) graph.ValueID {
	view := s.value("view", graph.Compute, f, h, w, c)
	s.split(3, s.in("x", graph.Compute, f, h, w, c+1), s.value("rest", graph.Compute, f, h, w, 1), view)
	return view
}

// conv3x3 convolves c channels to n, on frames of at most maxRows rows.
func conv3x3(c, n, scale, maxRows int64, bias bool) drawing {
	return drawing{fmt.Sprintf("conv3x3 from %d to %d, scale %d", c, n, scale), func(s *sketch, z size) {
		h := min(z.s, maxRows)
		y := s.value("y", graph.Compute, z.b, scale*h, scale*z.d, n)
		s.Outputs = append(s.Outputs, s.node(graph.OpConv3x3, graph.Attrs{}, y, s.frames(z.b, h, z.d, c)))
		ids := []graph.WeightID{s.weight("kernel", n, c, 3, 3)}
		if bias {
			ids = append(ids, s.weight("bias", n))
		}
		s.weighted(ids...)
	}}
}

// PackRGB checks that pack_rgb equals the reference exactly, including for NaN, infinities and ties.
func PackRGB(t *testing.T, session engine.Session) {
	for _, compute := range []tensor.DType{tensor.F32, tensor.BF16} {
		for _, p := range []int64{1, 2} {
			var s sketch
			s.Outputs = append(s.Outputs, s.node(graph.OpPackRGB, graph.Attrs{}, s.value("y", graph.F32, 2, 5*p, 7*p), s.frames(2, 5, 7, 3*p*p)))
			seg := s.segment(t, compute)
			o := Draw(seg, true)
			copy(o["x"][1:], []float32{float32(math.NaN()), 0.5, 2.5 / 255})
			if got, want := decode(t, Execute(t, session, seg, o)[0], tensor.F32), reference(t, seg, o)[0]; !slices.Equal(got, want) {
				t.Errorf("%v, patch %d: got %v, want %v", compute, p, got, want)
			}
		}
	}
}

// LargeConvolutions checks frames that an engine divides into several strips.
func LargeConvolutions(t *testing.T, session engine.Session) {
	for _, scale := range []int64{1, 2} {
		var s sketch
		conv3x3(1, 63, scale, math.MaxInt, true).draw(&s, size{2, 263 / scale, 256 / scale})
		seg := s.segment(t, tensor.F32)
		o := Draw(seg, false)
		if off := offOf(decode(t, Execute(t, session, seg, o)[0], tensor.F32), reference(t, seg, o)[0]); off > 2e-6 {
			t.Errorf("scale %d: the output is off by %.2g", scale, off)
		}
	}
}
