// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package monitor performs failure detection for the coordinator. It feeds reports and ticks to the
// state machine of package health, probes nodes and links, and writes and lifts quarantine records.
//
// The coordinator and package rebalance import it.
//
// Reports come from endpoints, gossip and agents. The leader also probes loading nodes twice a
// second, and reports a node that was unresponsive for 3 s while another one answered. A
// coordinator revokes a node's lease early if the node's port refuses connections. If nothing else
// fits, an unresponsive node keeps its stages while its lease lives.
//
// A coordinator that reaches no node asks up to four gossip members to probe the suspect. If none
// answers, it is partitioned itself. It then quarantines no node, and redirects HTTPS clients to
// the next coordinator.
//
// Each quarantine record has an etcd lease, so it expires without comparing clocks. The coordinator
// that wrote a record probes for recovery, also after a restart. Other coordinators take over when
// it is gone.
package monitor

import (
	"context"
	"crypto/rand"
	"log/slog"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip/opinion"
)

// Config configures a Monitor. The functions from Ask on may be nil.
type Config struct {
	Store  *store.Store
	State  *clusterstate.Follower
	Agents agents.Client
	Events event.Sink
	Log    *slog.Logger
	Now    func() time.Time // the clock of the failure detector

	Self    string // the coordinator's id
	Address string // its address at the start, which marks its own quarantine records

	// Ask sends an indirect probe: other members report whether they reach a node.
	Ask func(ctx context.Context, node, by string) []opinion.Word
	// Gossip returns a member's state in the gossip layer: alive, failed, left or unknown.
	Gossip func(node string) string
	// Coordinators returns the records of all coordinators.
	Coordinators func() []*pb.CoordinatorRecord
	// RefusesConnections reports whether a machine answers that no process listens at an address.
	RefusesConnections func(ctx context.Context, address string) bool
}

// Monitor runs the failure detector and performs its actions. It is safe for concurrent use.
type Monitor struct {
	Config
	// Reports queues the reported failures for Run.
	Reports chan health.Event

	mu      sync.Mutex
	core    *health.Detector
	expired map[string]string // by node id: the incarnation whose registration was ended early
}

// New returns a monitor that knows no node yet.
func New(cfg Config) *Monitor {
	return &Monitor{Config: cfg, Reports: make(chan health.Event, 256), core: health.New(), expired: map[string]string{}}
}

// Observe passes a new state to the failure detector.
func (m *Monitor) Observe(st *store.State) { m.step(quarantine.Cluster(st)) }

// Report queues a reported failure and returns at once.
func (m *Monitor) Report(r health.Report) { m.enqueue(r) }

// ReportRefusal queues the report that a node's on-demand replica refuses the work of a deployment. The
// node is quarantined for that deployment, as after a failed load. It does not block.
func (m *Monitor) ReportRefusal(k health.Key, incarnation, reason string) {
	m.enqueue(health.Failure{Key: k, Kind: health.Load, Incarnation: incarnation, Attempt: rand.Text(), Reason: reason})
}

func (m *Monitor) enqueue(e health.Event) {
	select {
	case m.Reports <- e:
	default: // the queue is full, and a lasting fault is reported again
	}
}

func (m *Monitor) step(e health.Event) []health.Action {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.core.Step(m.Now(), e)
}

// Flapping returns the nodes that are on hold after repeated outages, with the rest of each hold.
func (m *Monitor) Flapping() map[string]time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.core.Flapping(m.Now())
}

// FlappingSet returns the ids of the nodes that are on hold.
func (m *Monitor) FlappingSet() map[string]bool {
	out := map[string]bool{}
	for id := range m.Flapping() {
		out[id] = true
	}
	return out
}

// Run feeds reports and ticks to the failure detector until ctx ends.
func (m *Monitor) Run(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()
	tick := time.NewTicker(health.TickInterval)
	defer tick.Stop()
	for {
		var e health.Event
		select {
		case <-ctx.Done():
			return nil
		case e = <-m.Reports:
		case <-tick.C:
			e = health.Tick{}
		}
		for _, a := range m.step(e) {
			group.Go(func() { m.perform(ctx, a) })
		}
	}
}

// Detect feeds an event to the failure detector and performs all actions that follow from it.
func (m *Monitor) Detect(ctx context.Context, e health.Event) {
	for _, a := range m.step(e) {
		m.perform(ctx, a)
	}
}

func (m *Monitor) perform(ctx context.Context, a health.Action) {
	switch a := a.(type) {
	case health.Probe:
		if result := m.Probe(ctx, a); ctx.Err() == nil {
			m.Detect(ctx, result)
		}
	case health.Quarantine:
		if m.writeQuarantine(ctx, m.State.Latest(), a.Record, nil) == nil && a.Kind == health.Unreachable {
			m.expireIfPortClosed(ctx, a.Node)
		}
	case health.Lift:
		m.liftQuarantine(ctx, a.Record)
	}
}
