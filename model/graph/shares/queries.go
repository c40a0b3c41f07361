// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import "github.com/distorch/distorch/model/graph"

// Queries describes the query rows of each attention that members compute for their own tokens.
// Attentions with a mask are left out.
type Queries []queryRows

type queryRows struct {
	tokens rows
	grid   grid
}

// Queries returns the query rows of the head, the entries, the blocks and the tail.
func (s *Sized) Queries() (all Queries) {
	blocks := []*sizedBlock{s.head}
	if s.tail != nil {
		blocks = append(blocks, s.tail)
	}
	for _, r := range s.runs {
		if blocks = append(blocks, r.block); r.entry != nil {
			blocks = append(blocks, r.entry)
		}
	}
	for _, b := range blocks {
		for i := range b.Nodes {
			n := &b.Nodes[i]
			if n.Op != graph.OpAttention || !b.schedule.live[i] || b.byHeads && b.needsExchange(n) || len(n.In) > 3 && elements(b.values[n.In[3]].shape) > 0 {
				continue
			}
			if q := &b.values[n.In[0]]; q.rows.count() > 0 && elements(q.shape) > 0 {
				g, _ := q.grid(q.rows)
				all = append(all, queryRows{q.rows, g})
			}
		}
	}
	return all
}

// IsAligned reports whether a token share consists of whole blocks of queries in every attention.
// Blocks have the given number of rows and begin at the attention's first row. The last one may be
// shorter.
func (all Queries) IsAligned(own Span, blockRows int64) bool {
	for _, q := range all {
		for _, s := range q.tokens.indicesIn(own) {
			if s.First%q.grid.slab*q.grid.sub%blockRows != 0 || s.End%q.grid.slab*q.grid.sub%blockRows != 0 {
				return false
			}
		}
	}
	return true
}
