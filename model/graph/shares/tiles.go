// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"math"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// StateChunks is the largest number of chunks in which a member finishes a block with a coded state.
const StateChunks = 8

// Tiles are consecutive spans of tokens that are encoded together. One member must have a whole tile.
type Tiles []Span

// Tiles returns the tiles of all tokens, or nil if the model has no coded state.
func (s *Sized) Tiles() Tiles { return s.tiles }

// tiles returns the tokens of each tile of an encode's input [B,S,D].
func (v *value) tiles() (out []rows) {
	if elements(v.shape) == 0 {
		return nil
	}
	length := v.shape[1]
	for first := int64(0); first < v.rows.count(); {
		n := min(graph.StateTileRows, length-first%length)
		out = append(out, v.rows.slice(first, n))
		first += n
	}
	return out
}

// findTiles splits the tokens wherever no encode has a tile with tokens on both sides.
func (s *Sized) findTiles() (out Tiles) {
	reach := map[int64]int64{} // by the first token of a tile: the end of its tokens
	for _, r := range s.runs {
		for _, n := range r.block.Nodes {
			if !isEncode(n) {
				continue
			}
			for _, tile := range r.block.values[n.In[0]].tiles() {
				all := tile[0]
				for _, part := range tile {
					all = Span{min(all.First, part.First), max(all.End, part.End)}
				}
				reach[all.First] = max(reach[all.First], all.End)
			}
		}
	}
	var tile Span
	for token := range s.Tokens {
		if tile.End = max(tile.End, reach[token], token+1); tile.End == token+1 {
			out = append(out, tile)
			tile.First = tile.End
		}
	}
	return out
}

// within returns the tiles that lie entirely in own.
func (t Tiles) within(own Span) Tiles {
	return slices.DeleteFunc(slices.Clone(t), func(tile Span) bool { return tile.intersect(own) != tile })
}

// IsAligned reports whether own consists of whole tiles.
func (t Tiles) IsAligned(own Span) bool { return rows(t.within(own)).count() == own.Len() }

// Split partitions the tiles in proportion to weights, with each boundary at the nearest edge of a
// tile. Each positive weight gets at least one tile. If there are too few, the last ones get none.
// t must not be empty.
func (t Tiles) Split(weights ...float64) []Span {
	sum, unserved := 0.0, 0
	for _, w := range weights {
		if w > 0 {
			sum, unserved = sum+w, unserved+1
		}
	}
	out, at := make([]Span, len(weights)), t[0].First
	wanted, tokens := float64(at), float64(rows(t).count())
	for i, w := range weights {
		out[i] = Span{at, at}
		if !(w > 0) || len(t) == 0 {
			continue
		}
		wanted, unserved = wanted+tokens*w/sum, unserved-1
		n := 1
		for n < len(t)-unserved && math.Abs(float64(t[n].End)-wanted) <= math.Abs(float64(t[n].First)-wanted) {
			n++
		}
		at, t = t[n-1].End, t[n:]
		out[i].End = at
	}
	return out
}

// Chunks splits an aligned share into at most limit chunks of similar size. Short tiles join a
// neighbour, because products of few rows are slow.
func (t Tiles) Chunks(own Span, limit int) []Span {
	if t = t.within(own); len(t) == 0 {
		return nil
	}
	n := min(limit, len(t), int((own.Len()+graph.StateTileRows/2)/graph.StateTileRows))
	return t.Split(slices.Repeat([]float64{1}, max(n, 1))...)
}
