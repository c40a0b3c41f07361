// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ExchangeHeads is the exchange of a stage whose members each attend some heads for all tokens.
const ExchangeHeads = "heads"

// workOf is what a run's forwards are to members of a stage.
func workOf(s *pb.Stage, r *group.Run) (w work, err error) {
	w.tokens = r.Tokens()
	if s.Exchange == ExchangeHeads {
		w.attention = attention(r.Program())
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

// ofPlanned is how much a member does, as a part of what the plan has for it.
func (d *deal) ofPlanned(s *pb.Stage, member int) float64 {
	m := s.Members[member]
	planned := float64(d.tokens) * (m.Share*(1-d.attention) + m.Heads*d.attention)
	if planned == 0 {
		return 0
	}
	return d.does(member) / planned
}

// attention is the part of a program's computing that it is.
func attention(p *graph.Program) float64 {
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
