// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip/opinion"
)

// monitorConfig configures a Monitor. The functions from Ask on may be nil.
type monitorConfig struct {
	Store  *store.Store
	State  *follower
	Agents agentClient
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

// failureMonitor runs the failure detector and performs its actions. It is safe for concurrent use.
type failureMonitor struct {
	monitorConfig
	// Reports queues the reported failures for Run.
	Reports chan health.Report

	mu      sync.Mutex
	core    *health.Detector
	expired map[string]string // by node id: the incarnation whose registration was ended early
}

// newMonitor returns a monitor that knows no node yet.
func newMonitor(cfg monitorConfig) *failureMonitor {
	return &failureMonitor{monitorConfig: cfg, Reports: make(chan health.Report, 256), core: health.New(), expired: map[string]string{}}
}

// Observe passes a new state to the failure detector.
func (m *failureMonitor) Observe(st *store.State) { m.step(healthCluster(st)) }

// Report queues a reported failure and returns at once.
func (m *failureMonitor) Report(r health.Report) {
	select {
	case m.Reports <- r:
	default: // the queue is full, and a lasting fault is reported again
	}
}

func (m *failureMonitor) step(e health.Event) []health.Action {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.core.Step(m.Now(), e)
}

// flapping returns the nodes that are on hold after repeated outages, with the rest of each hold.
func (m *failureMonitor) flapping() map[string]time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.core.Flapping(m.Now())
}

// detectedFlapping returns the ids of the nodes that are on hold.
func (m *failureMonitor) detectedFlapping() map[string]bool {
	out := map[string]bool{}
	for id := range m.flapping() {
		out[id] = true
	}
	return out
}

// runDetector feeds reports and ticks to the failure detector until ctx ends.
func (m *failureMonitor) runDetector(ctx context.Context) error {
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

// detect feeds an event to the failure detector and performs all actions that follow from it.
func (m *failureMonitor) detect(ctx context.Context, e health.Event) {
	for _, a := range m.step(e) {
		m.perform(ctx, a)
	}
}

func (m *failureMonitor) perform(ctx context.Context, a health.Action) {
	switch a := a.(type) {
	case health.Probe:
		if result := m.probe(ctx, a); ctx.Err() == nil {
			m.detect(ctx, result)
		}
	case health.Quarantine:
		if m.writeQuarantine(ctx, m.State.Latest(), a.Record, nil) == nil && a.Kind == health.Unreachable {
			m.callNode(ctx, a.Node)
		}
	case health.Lift:
		m.liftQuarantine(ctx, a.Record)
	}
}
