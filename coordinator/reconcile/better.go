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
func (b *Better) Keeps(now *Plan) bool { return b.Same(now) || b.Plan.narrow() && !now.narrow() }

// narrow says whether nodes give each other K and V in 8 bits.
func (p *Plan) narrow() bool {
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
	w := newWorld(s)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	now := w.stored[deployment]
	if i < 0 || now == nil || len(now.Stages) == 0 {
		return nil
	}
	return w.withFormer(&w.specs[i], now, w.faster(&w.specs[i], now))
}

func (w *world) faster(spec *Spec, now *Plan) *Better {
	if spec.manual() || len(spec.Pins) > 0 || spec.Pair != "" || w.stale(spec, now) != (cause{}) || now.borrows() {
		return nil
	}
	out := draft(spec, w.barred(spec, now))
	in, err := w.inputs(&out, spec, out.Barred)
	if err != nil {
		return nil
	}
	b := &Better{Step: w.pace(&out, in, now)}
	in.barred = w.refused(spec, out.Barred)
	for _, id := range now.nodes() {
		if n := w.node[id]; n != nil && b.Leaves == "" {
			b.Leaves = w.leave(n)
		}
	}
	if b.Leaves == "" {
		if p := w.joined(&out, in, now, b.Step); p != nil {
			p.Cause = fmt.Sprintf("%s per step instead of %s", shownStep(p.Forecast.Step), shownStep(b.Step))
			b.Plan, b.Grows = *p, true
			return b
		}
	}
	for _, beside := range []bool{true, false} {
		p, t := out, *in
		t.cuts, t.beside = newCuts(), beside
		t.before = loaded(spec, now)
		if beside {
			t.before = nil // it is in use
		}
		_, problem, err := w.around(&p, &t)
		if err != nil || p.borrows() || b.Leaves == "" && p.Forecast.Step*(1+worth) > b.Step {
			continue
		}
		if beside && b.Leaves != "" && w.muchSlower(&p, spec, now) {
			continue
		}
		p.InputDigest = problem.Digest()
		p.Cause = fmt.Sprintf("%s per step instead of %s", shownStep(p.Forecast.Step), shownStep(b.Step))
		if b.Leaves != "" {
			p.Cause = b.Leaves
		}
		b.Plan, b.Beside = p, beside && w.besides(&p)
		return b
	}
	return nil
}

// shownStep is a time per step for people.
func shownStep(seconds float64) string {
	if seconds < 1 {
		return fmt.Sprintf("%.0f ms", 1000*seconds)
	}
	return fmt.Sprintf("%.3g s", seconds)
}

// pace is how long the plan that runs takes per step by what is known of its nodes by now.
func (w *world) pace(out *Plan, in *inputs, now *Plan) float64 {
	if len(now.seats()) > len(now.Stages) && w.lostMember(now) == (cause{}) {
		return now.Forecast.Step
	}
	p, t := *out, *in
	t.cuts, t.cut, t.stored, t.trial = newCuts(), in.table.cut(now.Stages), now.Stages[0].Stored, true
	t.before = now // what runs on a cordoned node stays there
	if _, _, err := w.settleMemory(&p, &t); err != nil {
		return now.Forecast.Step
	}
	return p.Forecast.Step
}

// borrows says whether blocks of a plan rest in other nodes' RAM, which is lent to one plan of
// a deployment at a time.
func (p *Plan) borrows() bool {
	return slices.ContainsFunc(p.seats(), func(s Stage) bool {
		return slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Kind == placement.TierRemote })
	})
}

// besides says whether all nodes of a plan can load it beside another.
func (w *world) besides(p *Plan) bool {
	return !slices.ContainsFunc(p.seats(), func(s Stage) bool { return !w.node[s.Node].Beside })
}

// leave says why running plans should leave a node that works; empty: they may stay.
func (w *world) leave(n *Node) string {
	switch {
	case n.Stopping:
		return "node " + n.Name + " is being stopped"
	case n.Drained:
		return "node " + n.Name + " is drained"
	}
	return ""
}
