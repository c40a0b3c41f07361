// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Part is the work that all ranks do at the same time. It is either one step of a block or of the head,
// with a piece for each rank, or an undivided segment.
type Part struct {
	graph.Launch
	Pieces      []*Piece     // by rank; nil if every rank runs the launch's segment
	Gather      []GatherPart // the results to all-gather afterwards
	Invariant   bool         // it computes step-invariant values
	CachedBytes tensor.Bytes
	Ends        bool // it completes the launch, so the next state is ready
	Last        bool // it is the stage's last part, which only the first rank runs
}

// Of returns the launch that a rank runs, or nil if the rank has no work.
func (p *Part) Of(rank int) *graph.Launch {
	l := p.Launch
	switch {
	case p.Last && rank > 0:
		return nil
	case p.Pieces == nil:
		return &l
	case p.Pieces[rank] == nil:
		return nil
	}
	l.Segment = p.Pieces[rank].Segment
	return &l
}

// Parts returns the parts of a stage in order. The arguments are the same as for graph.Program.Stage.
func (s *Sized) Parts(first, blocks int, head, tail bool) ([]Part, error) {
	list, err := s.Program.Stage(first, blocks, head, tail)
	if err != nil {
		return nil, err
	}
	var out []Part
	made := map[[2]int][]*Piece{} // by run and step
	for _, l := range list {
		if l.Block < 0 && (l.Segment != s.Program.Head || s.InvariantSteps(Head) == 0) {
			out = append(out, Part{Launch: l, Ends: true})
			continue
		}
		steps, stills := s.Steps(l.Run), s.InvariantSteps(l.Run)
		for step := range steps {
			key := [2]int{l.Run, step}
			if made[key] == nil {
				if made[key], err = s.pieces(l.Run, step); err != nil {
					return nil, err
				}
			}
			out = append(out, Part{
				Launch: l, Pieces: made[key], Gather: s.Gather(l.Run, step), Ends: step == steps-1,
				Invariant: step < stills, CachedBytes: s.CachedBytes(l.Run),
			})
		}
	}
	out[len(out)-1].Last = true
	return out, nil
}

// pieces returns each rank's piece of a step.
func (s *Sized) pieces(run, step int) (out []*Piece, err error) {
	for r := range s.ranks {
		if run == Head && r > 0 { // the head is replicated
			out = append(out, out[0])
			continue
		}
		piece, err := s.Piece(run, step, r)
		if err != nil {
			return nil, err
		}
		out = append(out, piece)
	}
	return out, nil
}

// Ring returns the number of staging buffers that a rank needs for offloaded weights, at one part per
// buffer. Together they hold at least as many weights as the given number of blocks.
func Ring(parts []Part, rank, blocks int) int {
	block, largestBlock, largest := int64(0), int64(0), int64(1)
	for i := range parts {
		if p := &parts[i]; p.Block >= 0 && p.Pieces != nil && p.Pieces[rank] != nil {
			if i == 0 || parts[i-1].Block != p.Block {
				block = 0
			}
			n := p.Pieces[rank].Segment.Cost.WeightElements
			block += n
			largestBlock, largest = max(largestBlock, block), max(largest, n)
		}
	}
	return max(blocks, int((int64(blocks)*largestBlock+largest-1)/largest))
}
