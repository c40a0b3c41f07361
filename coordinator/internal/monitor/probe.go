// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/internal/base/backoff"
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

const (
	closedPortProbes   = 3 // refused connections that prove a failure
	closedPortInterval = 500 * time.Millisecond
)

// expireIfPortClosed ends the registration of a node whose port refuses connections, without
// waiting for its lease. A live node behind a firewall registers again and is then left alone.
func (m *Monitor) expireIfPortClosed(ctx context.Context, node string) {
	if m.RefusesConnections == nil {
		return
	}
	for i := range closedPortProbes {
		st := m.State.Latest()
		if st == nil {
			return
		}
		e, ok := st.Nodes[node]
		if !ok {
			return // it has deregistered
		}
		m.mu.Lock()
		before := m.expired[node]
		m.mu.Unlock()
		if before == e.Value.GetIncarnation() || !m.RefusesConnections(ctx, e.Value.GetAddress()) || ctx.Err() != nil {
			return
		}
		if i < closedPortProbes-1 {
			if !backoff.Sleep(ctx, closedPortInterval) {
				return
			}
			continue
		}
		if err := store.Expire(ctx, m.Store, store.NodeKey(node), e.Revision); err != nil {
			m.Log.Warn("cannot end the registration of a failed node; it stays registered until its lease expires", "node", e.Value.GetName(), "error", err)
			return
		}
		m.mu.Lock()
		m.expired[node] = e.Value.GetIncarnation()
		m.mu.Unlock()
		m.Log.Info("node has failed: its port refuses connections", "node", e.Value.GetName(), "address", e.Value.GetAddress())
	}
}

const (
	// LoaderProbeInterval is how often a node that a plan waits for is probed.
	LoaderProbeInterval = 500 * time.Millisecond
	// LoaderTimeout is how long such a node may be unresponsive. It is longer than the timeout of a
	// computing stage, because loading may make a machine swap.
	LoaderTimeout = 3 * time.Second
)

// WatchLoaders probes the nodes that plans wait for, until ctx ends. No endpoint has a session with
// them yet, and gossip takes 5 to 15 s to detect a failure.
func (m *Monitor) WatchLoaders(ctx context.Context) {
	var since map[string]time.Time // the first call without an answer, by incarnation
	for backoff.Sleep(ctx, LoaderProbeInterval) {
		st, began := m.State.Latest(), time.Now()
		nodes := Loaders(st)
		silent := make([]bool, len(nodes))
		var calls errgroup.Group
		calls.SetLimit(concurrentProbes)
		for i, n := range nodes {
			calls.Go(func() error {
				silent[i] = m.probeNode(ctx, n) != nil
				return nil
			})
		}
		_ = calls.Wait() // none fails
		before := since
		since = map[string]time.Time{}
		if len(nodes) > 0 && !slices.Contains(silent, false) && !m.othersAnswer(ctx, st, nodes[0]) {
			continue // this coordinator is partitioned, and connections take a moment to come back
		}
		for i, n := range nodes {
			if !silent[i] {
				continue
			}
			first := cmp.Or(before[n.GetIncarnation()], began)
			if since[n.GetIncarnation()] = first; time.Since(first) >= LoaderTimeout {
				m.Report(health.Report{Node: n.GetId()})
			}
		}
	}
}

// Loaders returns the nodes that have not yet loaded their part of a plan or next plan, and are not
// quarantined.
func Loaders(st *store.State) (out []*pb.NodeRecord) {
	if st == nil {
		return nil
	}
	seen := map[string]bool{}
	for _, p := range slices.AppendSeq(slices.Collect(maps.Values(st.Plans)), maps.Values(st.Nexts)) {
		for _, s := range store.Seats(p.Value) {
			n := st.Nodes[s.GetNode()].Value
			loaded := clusterstate.Observation(st, p.Value, s).GetState() == pb.Observed_READY || readiness.StageProblem(st, p.Value, s.Stage) == ""
			if loaded || seen[s.GetNode()] || n.GetIncarnation() != s.GetIncarnation() || quarantine.OfNode(st, s.GetNode(), s.GetIncarnation()) != nil {
				continue
			}
			seen[s.GetNode()] = true
			out = append(out, n)
		}
	}
	return out
}
