// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"sync"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// What a heartbeat comes to.
const (
	heartAnswers = "answers"
	heartSilent  = "silent"
)

// signs adds to each node what says that it lives: its lease, a call of this
// coordinator's, and the other members' opinion.
func (m *failureMonitor) signs(ctx context.Context, nodes []*pb.NodeStatus, probed bool) {
	var wg sync.WaitGroup
	defer wg.Wait()
	turns := make(chan struct{}, concurrentProbes)
	for _, n := range nodes {
		turns <- struct{}{}
		wg.Go(func() {
			defer func() { <-turns }()
			id := n.Record.GetId()
			s := &pb.NodeSigns{}
			if m.probeNode(ctx, n.Record) != nil {
				s.Heartbeat = heartSilent
			} else if probed {
				s.Heartbeat = heartAnswers
			}
			granted, left, err := store.LeaseOf(ctx, m.Store, store.NodeKey(id))
			if err == nil {
				s.LeaseSeconds, s.LeaseLeftSeconds = granted.Seconds(), left.Seconds()
			}
			if m.Gossip != nil {
				s.Gossip = m.Gossip(id)
			}
			n.Signs = s
		})
	}
}
