// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// The values of Spec.Rebalance, which decides when a faster plan may replace a working one.
const (
	RebalanceNever = "never"
	RebalanceIdle  = "idle" // while the deployment is idle
	RebalanceLive  = "live" // also between two steps of a run
)

const (
	// minReplanGain is the fraction by which a plan must be faster to replace a working one. Measured rates
	// fluctuate, so a smaller gain may be noise.
	minReplanGain = 0.25
	// minExpectedSteps is the number of steps expected of a new deployment: one image.
	minExpectedSteps = 20
)

// Better is a plan that could replace a working one.
type Better struct {
	Plan   Plan
	Step   float64 // seconds per step of the current plan, by the latest measurements
	Beside bool    // it can be loaded while the current plan serves
	Grows  bool    // it only adds a pipeline, and the current pipelines keep serving
	Leaves string  // why the current plan must go whatever its speed; empty: it may stay
}

// Same reports whether the output stays bit-identical.
func (b *Better) Same(now *Plan) bool { return b.Plan.Numerics == now.Numerics }

// Keeps reports whether the output stays as the spec requests. Either it is bit-identical, or the new plan
// enables the requested 8-bit K and V, which the current plan on fewer nodes could not use.
func (b *Better) Keeps(now *Plan) bool {
	return b.Same(now) || b.Plan.usesInt8KV() && !now.usesInt8KV()
}

// usesInt8KV reports whether nodes exchange K and V as int8.
func (p *Plan) usesInt8KV() bool {
	return slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.KV != "" })
}

// Joins reports whether the new plan uses sequence parallelism and the current one does not.
func (b *Better) Joins(now *Plan) bool { return b.Plan.sharesTokens() && !now.sharesTokens() }

// sharesTokens reports whether the plan has a sequence-parallel stage.
func (p *Plan) sharesTokens() bool {
	return slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Members) > 1 && !s.isIsland() })
}

// Pays reports whether the new plan saves more time than it takes to load. steps is the number of steps that
// the deployment has run, and as many again are expected. A plan that vacates a node always pays.
func (b *Better) Pays(steps uint64) bool {
	return b.Leaves != "" || b.Plan.Forecast.Load < (b.Step-b.Plan.Forecast.Step)*float64(max(steps, minExpectedSteps))
}

// Faster returns a better plan for a running deployment, or nil if there is none.
func Faster(s Snapshot, deployment string) *Better {
	defer s.recoverPanic(deployment, nil)
	w := newReconciler(s)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	now := w.stored[deployment]
	if i < 0 || now == nil || len(now.Stages) == 0 {
		return nil
	}
	return w.withFormer(&w.specs[i], now, w.findFasterPlan(&w.specs[i], now))
}

func (w *reconciler) findFasterPlan(spec *Spec, now *Plan) *Better {
	if spec.isManual() || len(spec.Pins) > 0 || spec.Pair != "" || w.staleReason(spec, now) != (cause{}) || now.usesRemoteRAM() {
		return nil
	}
	out := draftPlan(spec, w.excludedNodes(spec, now))
	in, err := w.newInputs(&out, spec, out.Barred)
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
	if b.Leaves == "" && !w.isSlowed(spec, now) {
		if p := w.planWithExtraPipeline(&out, in, now, b.Step); p != nil {
			if w.prefersOnDemand(spec, p) {
				return nil // a replica has the same gain, and a new epoch would interrupt a step
			}
			p.Cause = fmt.Sprintf("%s per step instead of %s", formatStep(p.Forecast.Step), formatStep(b.Step))
			b.Plan, b.Grows = *p, true
			return b
		}
	}
	for _, beside := range []bool{true, false} {
		p, t := out, *in
		t.withheld, t.beside = newWithheldByForm(), beside
		t.before = loadedPlan(spec, now)
		if beside {
			t.before = nil // the loaded stages are in use, so they cannot be taken over
		}
		_, problem, err := w.fitAroundPartitions(&p, &t)
		if err != nil || p.usesRemoteRAM() || b.Leaves == "" && (p.Forecast.Step*(1+minReplanGain) > b.Step || w.prefersOnDemand(spec, &p)) {
			continue
		}
		if beside && b.Leaves != "" && w.isMuchSlower(&p, spec, now) {
			continue
		}
		p.InputDigest = problem.Digest()
		p.Cause = fmt.Sprintf("%s per step instead of %s", formatStep(p.Forecast.Step), formatStep(b.Step))
		if b.Leaves != "" {
			p.Cause = b.Leaves
		}
		b.Plan, b.Beside = p, beside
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
	t.withheld, t.partition, t.stored, t.isTrial = newWithheldByForm(), in.table.forecastPartition(now.Stages), now.Stages[0].Stored, true
	t.before = now // stages on a cordoned node stay there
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
