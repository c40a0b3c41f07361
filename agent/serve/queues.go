// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"slices"
)

// Queue is the number of forwards that are waiting for a stage.
type Queue struct {
	Deployment string
	Stage      int
	Waiting    int
}

// Queues returns the queues of all hosted stages, sorted by deployment and stage. While a
// deployment changes plans, the queues of both plans are added together.
func (s *Server) Queues() []Queue {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out []Queue
	for _, h := range s.hosted {
		h.mu.Lock()
		q := Queue{h.plan.Deployment, int(h.key.stage), h.core.Waiting()}
		h.mu.Unlock()
		i := slices.IndexFunc(out, func(o Queue) bool { return o.Deployment == q.Deployment && o.Stage == q.Stage })
		if i < 0 {
			out = append(out, q)
		} else {
			out[i].Waiting += q.Waiting
		}
	}
	slices.SortFunc(out, func(a, b Queue) int {
		return cmp.Or(cmp.Compare(a.Deployment, b.Deployment), cmp.Compare(a.Stage, b.Stage))
	})
	return out
}
