// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/distorch/distorch/test/support/cluster"
)

// recovered waits until the idle deployment has its original plan again and no node is excluded.
func (w *world) recovered(ctx context.Context) error {
	if w.setup.switches { // load the first model, which the second one may have evicted
		if f := w.pilot.forward(ctx, deployment, "check", 0); f.err != nil {
			return f.err
		}
		w.pilot.endRun(ctx, "check")
	}
	return until(ctx, backWithin, "the original plan is back and no node is excluded", func(ctx context.Context) (bool, string) {
		d, err := w.status(ctx)
		if err != nil {
			return false, err.Error()
		}
		problem := degraded(d, w.original, !w.setup.switches)
		return problem == "", problem
	})
}

// degraded describes how a deployment differs from the healthy one, or returns "". With exact
// it must have the same layout. Otherwise it must use as many nodes: a cache entry that was
// unloaded is planned again, with newer measurements.
func degraded(now, healthy *cluster.Deployment, exact bool) string {
	switch {
	case len(now.Quarantines) > 0:
		return fmt.Sprintf("node %s is excluded: %s", now.Quarantines[0].Node, now.Quarantines[0].Reason)
	case now.Former != nil:
		return now.Former.Text
	case now.State != "ready":
		return now.String()
	case exact && now.Layout() != healthy.Layout(), len(now.Participants()) != len(healthy.Participants()):
		return fmt.Sprintf("the plan is %s, the original one %s", now.Layout(), healthy.Layout())
	}
	return ""
}

// freeOutages is how many outages in a row a node may have before the coordinator treats it as
// flapping and delays its use.
const freeOutages = 2

// forgetOutages restarts the coordinators once a node has had freeOutages. Seeds are meant to be
// independent, but follow each other so closely that every node would count as flapping.
func (w *world) forgetOutages(ctx context.Context) error {
	most := 0
	for _, n := range w.outages {
		most = max(most, n)
	}
	if most < freeOutages {
		return nil
	}
	clear(w.outages)
	for _, p := range w.c.Processes() {
		if !strings.HasPrefix(p.Name, cluster.Coordinator) {
			continue
		}
		if err := p.Stop(); err != nil {
			return err
		}
		if err := w.c.Restart(ctx, p.Name); err != nil {
			return err
		}
	}
	return nil
}

// countOutages records the outages that a trial caused. other is the node that was killed too, or "".
func (w *world) countOutages(t trial, victim, other string) {
	switch {
	case t.fault.harmless:
	case t.fault.coordinator: // to a coordinator that is cut off or frozen, any node may seem to fail
		w.outages[victim] += freeOutages
	case t.fault.twice:
		w.outages[victim] += 2
	case t.fault.pair:
		w.outages[victim]++
		w.outages[w.before(victim)]++
	default:
		w.outages[victim]++
	}
	if other != "" {
		w.outages[other]++
	}
}
