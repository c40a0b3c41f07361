// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// When a plan that works gives way to a faster one: Rebalance of a deployment.
const (
	RebalanceNever = "never"
	RebalanceIdle  = "idle" // while nobody uses it
	RebalanceLive  = "live" // also between two steps of a picture
)

const (
	// worth is how much faster a plan has to be to take the place of one that works: rates
	// are measured, and waver.
	worth = 0.25
	// fewSteps are expected of a deployment that has done none yet: one picture.
	fewSteps = 20
)

// Better is a plan that would take the place of one that works.
type Better struct {
	Plan   Plan
	Step   float64 // seconds, of the plan that works, by what is known of its nodes by now
	Beside bool    // it can be loaded while the other one serves
	Grows  bool    // it is the other one with a further pipeline: what runs serves on in it
	Leaves string  // why the other one is to go however fast it is; empty: it may stay
}

// Same says whether pictures stay the same to the bit.
func (b *Better) Same(now *Plan) bool { return b.Plan.Numerics == now.Numerics }

// Keeps says whether pictures stay what was asked for: the same to the bit, or again with K and V
// in 8 bits, which a plan on fewer nodes had no use for.
func (b *Better) Keeps(now *Plan) bool {
	return b.Same(now) || b.Plan.usesInt8KV() && !now.usesInt8KV()
}

// usesInt8KV reports whether nodes exchange K and V as int8.
func (p *Plan) usesInt8KV() bool {
	return slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.KV != "" })
}

// Joins says whether nodes would begin to share stages, each with all weights, that are one
// node's alone.
func (b *Better) Joins(now *Plan) bool {
	whole := func(s Stage) bool { return len(s.Members) > 1 && !s.island() }
	return slices.ContainsFunc(b.Plan.Stages, whole) && !slices.ContainsFunc(now.Stages, whole)
}

// Pays says whether loading takes less than it saves, for a deployment that has done so many
// steps: as many are expected to come.
func (b *Better) Pays(steps uint64) bool {
	return b.Leaves != "" || b.Plan.Forecast.Load < (b.Step-b.Plan.Forecast.Step)*float64(max(steps, fewSteps))
}

// Faster looks for a better plan of a deployment that runs; nil without any.
func Faster(s Snapshot, deployment string) *Better {
	w := newReconciler(s)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	now := w.stored[deployment]
	if i < 0 || now == nil || len(now.Stages) == 0 {
		return nil
	}
	return w.withFormer(&w.specs[i], now, w.faster(&w.specs[i], now))
}

func (w *reconciler) faster(spec *Spec, now *Plan) *Better {
	if spec.manual() || len(spec.Pins) > 0 || spec.Pair != "" || w.staleReason(spec, now) != (cause{}) || now.usesRemoteRAM() {
		return nil
	}
	out := draft(spec, w.excludedNodes(spec, now))
	in, err := w.inputs(&out, spec, out.Barred)
	if err != nil {
		return nil
	}
	b := &Better{Step: w.currentStepSeconds(&out, in, now)}
	in.barred = w.withFailedLoaders(spec, out.Barred)
	for _, id := range now.nodes() {
		if n := w.node[id]; n != nil && b.Leaves == "" {
			b.Leaves = w.leaveReason(n)
		}
	}
	if b.Leaves == "" {
		if p := w.joined(&out, in, now, b.Step); p != nil {
			p.Cause = fmt.Sprintf("%s per step instead of %s", formatStep(p.Forecast.Step), formatStep(b.Step))
			b.Plan, b.Grows = *p, true
			return b
		}
	}
	for _, beside := range []bool{true, false} {
		p, t := out, *in
		t.cuts, t.beside = newWithheldByForm(), beside
		t.before = loadedPlan(spec, now)
		if beside {
			t.before = nil // it is in use
		}
		_, problem, err := w.fitAroundPartitions(&p, &t)
		if err != nil || p.usesRemoteRAM() || b.Leaves == "" && p.Forecast.Step*(1+worth) > b.Step {
			continue
		}
		if beside && b.Leaves != "" && w.muchSlower(&p, spec, now) {
			continue
		}
		p.InputDigest = problem.Digest()
		p.Cause = fmt.Sprintf("%s per step instead of %s", formatStep(p.Forecast.Step), formatStep(b.Step))
		if b.Leaves != "" {
			p.Cause = b.Leaves
		}
		b.Plan, b.Beside = p, beside && w.canLoadBeside(&p)
		return b
	}
	return nil
}

// formatStep formats the time of a step for people.
func formatStep(seconds float64) string {
	if seconds < 1 {
		return fmt.Sprintf("%.0f ms", 1000*seconds)
	}
	return fmt.Sprintf("%.3g s", seconds)
}

// currentStepSeconds returns the forecast step time of the running plan, by the current
// measurements of its nodes.
func (w *reconciler) currentStepSeconds(out *Plan, in *inputs, now *Plan) float64 {
	if len(now.assignments()) > len(now.Stages) && w.lostMember(now) == (cause{}) {
		return now.Forecast.Step
	}
	p, t := *out, *in
	t.cuts, t.cut, t.stored, t.trial = newWithheldByForm(), in.table.forecastPartition(now.Stages), now.Stages[0].Stored, true
	t.before = now // what runs on a cordoned node stays there
	if _, _, err := w.placeWithinMemory(&p, &t); err != nil {
		return now.Forecast.Step
	}
	return p.Forecast.Step
}

// usesRemoteRAM reports whether a plan offloads blocks to other nodes' RAM, which is lent to one
// plan of a deployment at a time.
func (p *Plan) usesRemoteRAM() bool {
	return slices.ContainsFunc(p.assignments(), func(s Stage) bool {
		return slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Kind == placement.TierRemote })
	})
}

// canLoadBeside reports whether all nodes of a plan can load it beside another plan.
func (w *reconciler) canLoadBeside(p *Plan) bool {
	return !slices.ContainsFunc(p.assignments(), func(s Stage) bool { return !w.node[s.Node].Beside })
}

// leaveReason returns why running plans should leave a working node, or "" if they may stay.
func (w *reconciler) leaveReason(n *Node) string {
	switch {
	case n.Stopping:
		return "node " + n.Name + " is being stopped"
	case n.Drained:
		return "node " + n.Name + " is drained"
	}
	return ""
}
