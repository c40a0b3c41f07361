// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/gossip/opinion"
)

const (
	nodeProbeTimeout = time.Second
	linkProbeTimeout = 5 * time.Second
	// concurrentProbes bounds how many nodes one loop probes at a time.
	concurrentProbes = 16
	// maxOtherProbes bounds how many nodes are probed to rule out a partition of this coordinator.
	maxOtherProbes = 3
)

// Probe runs a probe that the failure detector asked for.
func (m *Monitor) Probe(ctx context.Context, p health.Probe) health.Result {
	st := m.State.Latest()
	n, peer := st.Nodes[p.Node].Value, st.Nodes[p.Peer].Value
	conclusive, err := false, error(nil)
	switch {
	case n == nil, p.Recovery != nil && !m.MayLift(quarantine.Entry(st, *p.Recovery).Value):
	case p.Kind == health.ProbeNode:
		conclusive, err = true, m.probeNode(ctx, n)
	case p.Kind == health.ProbeOthers:
		conclusive = m.othersAnswer(ctx, st, n)
	case p.Kind == health.ProbeIndirect:
		conclusive = m.confirmedByPeers(ctx, st, n)
	case peer != nil:
		conclusive, err = m.probeLink(ctx, n, peer, p.Kind == health.ProbeReportedLink)
	}
	switch {
	case !conclusive:
		return health.Result{Probe: p.ID, Outcome: health.Inconclusive}
	case err != nil:
		return health.Result{Probe: p.ID, Outcome: health.Failed, Reason: transport.Reason(err)}
	}
	return health.Result{Probe: p.ID, Outcome: health.Passed}
}

// probeNode returns nil if a node's agent answers a call, even with an error.
func (m *Monitor) probeNode(ctx context.Context, n *pb.NodeRecord) error {
	ctx, cancel := context.WithTimeout(ctx, nodeProbeTimeout)
	defer cancel()
	_, err := m.Agents.Stats(ctx, n.GetAddress(), n.GetId(), &pb.StageStatsRequest{})
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return err
	}
	if ctx.Err() != nil && !errors.Is(err, agents.ErrUnconfigured) {
		return fmt.Errorf("it gave no answer within %v", nodeProbeTimeout)
	}
	return nil
}

// probeLink tests whether one node reaches another. A failure is conclusive only if both nodes
// answer this coordinator. With askFirst, two denials by the sender replace the measurement: a
// busy node may be too slow once.
func (m *Monitor) probeLink(ctx context.Context, from, to *pb.NodeRecord, askFirst bool) (conclusive bool, err error) {
	if askFirst {
		if conclusive, err = m.askReachability(ctx, from, to); err != nil {
			conclusive, err = m.askReachability(ctx, from, to)
		}
	}
	if err == nil {
		conclusive, err = m.MeasureLink(ctx, from, to)
	}
	return conclusive && (err == nil || m.probeNode(ctx, to) == nil && m.probeNode(ctx, from) == nil), err
}

// MeasureLink has a node measure its link to another.
func (m *Monitor) MeasureLink(ctx context.Context, from, to *pb.NodeRecord) (conclusive bool, _ error) {
	call, cancel := context.WithTimeout(ctx, linkProbeTimeout)
	defer cancel()
	_, err := m.Agents.MeasureLink(call, from.GetAddress(), from.GetId(), to.GetId())
	if errors.Is(err, agents.ErrUnconfigured) {
		return false, nil
	}
	switch status.Code(err) {
	case codes.OK, codes.Unavailable, codes.DeadlineExceeded:
		return true, err
	}
	return m.askReachability(ctx, from, to) // a node with forwards to compute refuses to measure
}

// askReachability asks a node whether it reaches another. The node has a second to answer.
func (m *Monitor) askReachability(ctx context.Context, from, to *pb.NodeRecord) (conclusive bool, _ error) {
	if m.Ask == nil {
		return false, nil
	}
	for _, w := range m.Ask(ctx, to.GetId(), from.GetId()) {
		switch {
		case w.Of != from.GetId() || w.Silent:
		case w.Reaches:
			return true, nil
		default:
			return true, errors.New("no connection")
		}
	}
	return false, nil
}

// othersAnswer reports whether a node other than n answers, or there is none.
func (m *Monitor) othersAnswer(ctx context.Context, st *store.State, n *pb.NodeRecord) bool {
	asked := 0
	answers := make(chan bool, maxOtherProbes)
	for id, e := range st.Nodes {
		if id == n.GetId() || quarantine.OfNode(st, id, e.Value.GetIncarnation()) != nil {
			continue
		}
		go func() { answers <- m.probeNode(ctx, e.Value) == nil }()
		if asked++; asked == maxOtherProbes {
			break
		}
	}
	answered := asked == 0
	for range asked {
		answered = <-answers || answered
	}
	return answered
}

// confirmedByPeers reports whether peers rule out that this coordinator is partitioned. A node
// that only the peers reach is excluded too, because forwards come from this coordinator.
func (m *Monitor) confirmedByPeers(ctx context.Context, st *store.State, n *pb.NodeRecord) bool {
	if m.Ask == nil {
		return m.othersAnswer(ctx, st, n)
	}
	self := m.Self
	words := append(m.Ask(ctx, n.GetId(), self), opinion.Word{Of: self})
	v := opinion.Judge(opinion.Case{By: self, Words: words})
	return v == opinion.Gone || v == opinion.Apart
}
