// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package statecost adds the costs of the coded state exchange to a block table.
//
// The planner and the reconciler import it. It is pure.
package statecost

import (
	"math"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/placement"
)

// Apply completes the block table of a program that package codedstate has rewritten, and leaves any other unchanged.
// The table describes batch executions of the program.
func Apply(m *placement.Model, p *graph.Program, batch int) {
	bits := p.Model.StateBits()
	if bits == 0 {
		return
	}
	n, rows := placement.Bytes(batch), int64(0)
	for i := range p.Runs {
		r := &p.Runs[i]
		codes, repeated := r.Coded()
		c := placement.CodedCost{
			Codes: n * placement.Bytes(codes), PerBit: n * bytesPerBit(r.Block),
			Linear: float64(batch) * float64(repeated.LinearFLOPs), Elementwise: n * placement.Bytes(repeated.MovedBytes),
		}
		copied := int64(0)
		for _, t := range r.State {
			if graph.IsStateCopy(t.Name) {
				copied += t.Shape[1]
			} else {
				c.State += n * placement.Bytes(t.Bytes)
			}
		}
		m.Runs[i].Block.Coded, rows = c, max(rows, copied)
	}
	tiles := max(1, int(math.Round(float64(rows)/graph.StateTileRows)))
	m.Coded = placement.CodedState{Bits: bits, Tiles: tiles, MaxChunks: shares.StateChunks}
}

// bytesPerBit returns how much a block's codes grow with each further bit.
func bytesPerBit(s *graph.Segment) (n placement.Bytes) {
	const wordBytes = 4
	for i := range s.Steps {
		if st := &s.Steps[i]; st.Op == graph.OpStateDecode && !st.Skipped {
			codes, width := s.Values[st.In[0]].Shape, s.Values[st.In[1]].Shape[2]
			n += placement.Bytes(codes[0] * codes[1] * wordBytes * (graph.StateTileWords(width, 3) - graph.StateTileWords(width, 2)))
		}
	}
	return n
}
