// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"context"
	"sync"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// What a heartbeat comes to.
const (
	heartbeatAnswers = "answers"
	heartbeatSilent  = "silent"
)

// AddHealth adds the health status to each node: its lease, the result of a probe, and its state in
// the gossip layer. Without probed, the agents cannot be called and the heartbeat stays empty.
func (m *Monitor) AddHealth(ctx context.Context, nodes []*pb.NodeStatus, probed bool) {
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
				s.Heartbeat = heartbeatSilent
			} else if probed {
				s.Heartbeat = heartbeatAnswers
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
