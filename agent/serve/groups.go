// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Sharing describes a process group that this node leads.
type Sharing struct {
	Deployment string
	Stage      int
	Members    []*pb.MemberStats // of the last forward
}

// Groups returns the process groups that have run a forward, in order. While a deployment changes
// plans, it returns the newer plan's group.
func (s *Server) Groups() []Sharing {
	s.mu.Lock()
	hosted := slices.SortedFunc(slices.Values(s.sharedStages()), func(a, b *Hosted) int {
		return cmp.Or(cmp.Compare(a.plan.Deployment, b.plan.Deployment), cmp.Compare(a.key.stage, b.key.stage), cmp.Compare(b.key.epoch, a.key.epoch))
	})
	s.mu.Unlock()
	var out []Sharing
	for _, h := range hosted {
		g := Sharing{h.plan.Deployment, int(h.key.stage), h.shared.Members()}
		if n := len(out); n > 0 && out[n-1].Deployment == g.Deployment && out[n-1].Stage == g.Stage {
			continue
		}
		if slices.ContainsFunc(g.Members, func(m *pb.MemberStats) bool { return m.Share > 0 }) {
			out = append(out, g)
		}
	}
	return out
}

// sharedStages returns the parallel stages that this node leads. The caller holds s.mu.
func (s *Server) sharedStages() (out []*Hosted) {
	for _, h := range s.hosted {
		if h.shared != nil {
			out = append(out, h)
		}
	}
	return out
}
