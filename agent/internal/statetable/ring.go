// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statetable

import "github.com/distorch/distorch/model/graph"

// Move copies consecutive frames within a cache's buffer. All fields count frames.
type Move struct{ From, To, Frames int64 }

// Moves returns the copies that retain a chunk of the given length from the spare rows, after committed
// earlier frames. The n-th frame behind the sink goes into slot n mod Last of the window. No copy
// overlaps the source or the destination of another, and there is none until the cache is full.
func Moves(c graph.ProgramCache, committed, frames int64) (moves []Move) {
	spare := c.First + c.Last
	if !c.Zeroed {
		spare = min(spare, committed)
	}
	for i := range frames {
		from, to := spare+i, committed+i
		if to >= c.First {
			if frames-i > c.Last { // the rest of the chunk fills the window
				continue
			}
			to = c.First + (to-c.First)%c.Last
		}
		switch last := len(moves) - 1; {
		case from == to:
		case last >= 0 && moves[last].From+moves[last].Frames == from && moves[last].To+moves[last].Frames == to:
			moves[last].Frames++
		default:
			moves = append(moves, Move{from, to, 1})
		}
	}
	return moves
}
