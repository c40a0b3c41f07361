// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/health"
)

// detector serialises access to the failure detector and gives it the time.
type detector struct {
	reports chan health.Report

	mu   sync.Mutex
	core *health.Detector
}

func newDetector() *detector {
	return &detector{reports: make(chan health.Report, 256), core: health.New()}
}

func (d *detector) step(e health.Event) []health.Action {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.core.Step(time.Now(), e)
}

// flapping returns the nodes that are on hold after repeated outages, with the rest of each hold.
func (d *detector) flapping() map[string]time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.core.Flapping(time.Now())
}

// detectedFlapping returns the ids of the nodes that are on hold.
func (c *Coordinator) detectedFlapping() map[string]bool {
	out := map[string]bool{}
	for id := range c.detector.flapping() {
		out[id] = true
	}
	return out
}

// Blame reports a node or link that stopped forwards. Plans exclude it for a while. Blame
// returns at once.
func (c *Coordinator) Blame(b endpoint.Blame) {
	select {
	case c.detector.reports <- health.Report{Node: b.Node, Peer: b.Peer, Incarnation: b.Incarnation, Reason: b.Why, Silent: b.Silent, Alone: b.Alone}:
	default: // the queue is full; a lasting fault is reported again
	}
}

// Suspect reports that a node did not answer a caller, which may be the caller's fault. The node
// is probed. Suspect returns at once.
func (c *Coordinator) Suspect(node string) { c.Blame(endpoint.Blame{Node: node}) }

// runDetector feeds reports and ticks to the failure detector until ctx ends.
func (c *Coordinator) runDetector(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()
	tick := time.NewTicker(health.TickInterval)
	defer tick.Stop()
	for {
		var e health.Event
		select {
		case <-ctx.Done():
			return nil
		case e = <-c.detector.reports:
		case <-tick.C:
			e = health.Tick{}
		}
		for _, a := range c.detector.step(e) {
			group.Go(func() { c.perform(ctx, a) })
		}
	}
}

// detect feeds an event to the failure detector and performs all actions that follow from it.
func (c *Coordinator) detect(ctx context.Context, e health.Event) {
	for _, a := range c.detector.step(e) {
		c.perform(ctx, a)
	}
}

func (c *Coordinator) perform(ctx context.Context, a health.Action) {
	switch a := a.(type) {
	case health.Probe:
		if result := c.probe(ctx, a); ctx.Err() == nil {
			c.detect(ctx, result)
		}
	case health.Quarantine:
		if c.writeQuarantine(ctx, c.latest(), a.Record, nil) == nil && a.Kind == health.Unreachable {
			c.callNode(ctx, a.Node)
		}
	case health.Lift:
		c.liftQuarantine(ctx, a.Record)
	}
}
