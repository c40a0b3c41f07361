// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ExchangeHeads selects the Ulysses-style all-to-all, in which each member attends some heads for
// all tokens.
const ExchangeHeads = "heads"

// ExchangeShards is ExchangeHeads between members that allocate only for their own share. None of them can replace
// another.
const ExchangeShards = "shards"

func exchangesHeads(s *pb.Stage) bool {
	return s.Exchange == ExchangeHeads || s.Exchange == ExchangeShards
}

// workOf describes the work of a run's forwards.
func workOf(s *pb.Stage, r *group.Run) (w work, err error) {
	w.tokens = r.Tokens()
	if tiles := r.Tiles(); tiles != nil {
		w.tiles = &tiles
		w.repeated, err = r.RepeatedFraction()
		return w, err
	}
	if exchangesHeads(s) {
		w.attention = attentionFraction(r.Program())
	}
	for _, m := range s.Members {
		if len(m.Without) == 0 {
			continue
		}
		most, err := r.Without(m.Without)
		if err != nil {
			return w, err
		}
		if own := w.tokens - most.Len(); own > w.own {
			w.own, w.behind = own, most.First == 0
		}
	}
	return w, nil
}

// ofPlanned returns a member's work as a fraction of its planned work.
func (d *partition) ofPlanned(s *pb.Stage, member int) float64 {
	m := s.Members[member]
	planned := float64(d.tokens) * (m.Share*(1-d.attention) + m.Heads*d.attention + (1-m.Share)*d.repeated)
	if planned == 0 {
		return 0
	}
	return d.load(member) / planned
}

// attentionFraction returns attention's fraction of a program's FLOPs.
func attentionFraction(p *graph.Program) float64 {
	all, part := 0.0, 0.0
	for _, r := range p.Runs {
		a := float64(r.Count) * float64(r.Block.Cost.AttentionFLOPs)
		part, all = part+a, all+a+float64(r.Count)*float64(r.Block.Cost.LinearFLOPs)
	}
	if all == 0 {
		return 0
	}
	return part / all
}
