// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// stepsPerTurn are those that a model of a pair commonly runs before the other one
// does: half of a picture's.
const stepsPerTurn = 10

// partner is the plan of the other model of a pair, as it was decided so far; nil for
// none.
func (w *reconciler) partner(spec *Spec) *Plan {
	if spec.Pair == "" {
		return nil
	}
	for i := range w.specs {
		if s := &w.specs[i]; s.Pair == spec.Pair && s.Name != spec.Name {
			return w.plan(s.Name)
		}
	}
	return nil
}

// on says whether the plan computes on a device.
func (p *Plan) on(node, device string) bool {
	return p != nil && slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.Node == node && s.Device == device })
}

// turns says whether two plans are of a pair that has devices by turns.
func (p *Plan) turns(q *Plan) bool {
	return p.Pair != "" && p.Pair == q.Pair && p.Deployment != q.Deployment && (p.ByTurns || q.ByTurns)
}

// share places a model of a pair in memory that the other one has, and takes that
// plan if the other one leaves too little, or so little that turns are faster.
func (w *reconciler) share(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem, err error) (*placement.Plan, placement.Problem, error) {
	other := w.partner(in.spec)
	if other == nil || len(other.Stages) == 0 || in.keep != nil || err != nil && !Infeasible(err) {
		return best, problem, err
	}
	p, by := *out, *in
	by.cuts, by.turns = newWithheldByForm(), true
	plan, shared, turnsErr := w.fitAroundPartitions(&p, &by)
	if turnsErr != nil || err == nil && p.imageSeconds() >= out.imageSeconds() {
		return best, problem, err
	}
	*out, *in = p, by
	return plan, shared, nil
}

// imageSeconds returns how long the model's part of an image takes.
func (p *Plan) imageSeconds() float64 { return stepsPerTurn*p.Forecast.Step + p.Forecast.Switch }

// alternate says of a plan that was filled whether its model has devices by turns, and
// how long it takes to come back to them.
func (w *reconciler) alternate(p *Plan, in *inputs) {
	p.ByTurns, p.Forecast.Switch = false, 0
	other := w.partner(in.spec)
	for i := range p.Stages {
		if s := &p.Stages[i]; in.turns && other.on(s.Node, s.Device) {
			p.ByTurns, p.Forecast.Switch = true, max(p.Forecast.Switch, s.Forecast.Switch)
		}
	}
}

// Switch is how long it takes a model of a pair until it can compute when the other
// one did: 0 where each has memory of its own.
func Switch(p, other *Plan) (seconds float64) {
	if !p.turns(other) {
		return 0
	}
	for i := range p.Stages {
		if s := &p.Stages[i]; other.on(s.Node, s.Device) {
			seconds = max(seconds, s.Forecast.Switch)
		}
	}
	return seconds
}

// idles says what becomes of a stage while the other model of a pair has its device.
// Weights wait in RAM where there is room, for those of the other one too.
func (w *reconciler) idles(out *Plan, in *inputs, s *Stage, f *Footprint) {
	if in.spec.Pair == "" {
		return
	}
	n := w.node[s.Node]
	d := n.device(s.Device)
	s.Forecast.Idle = uint64(f.Idle())
	if n.Load > 0 {
		s.Forecast.Switch = float64(f.File) / n.Load
	}
	if r, ok := d.rates(out.DType, activation(in.model.Graph, out.Workload)); ok && !s.Stored && r.Expand > 0 {
		s.Forecast.Switch += float64(f.Weights) / r.Expand
	}
	if d.own() {
		room := saturatingSub(n.hostMemory(), w.taken(n.ID, in).host, s.Forecast.HostPeakBytes)
		for i := range out.Stages {
			if o := &out.Stages[i]; o.Node == s.Node {
				room = saturatingSub(room, o.Forecast.HostPeakBytes, o.Forecast.HostIdle)
			}
		}
		want := uint64(f.HostIdle(true))
		if !w.partner(in.spec).on(s.Node, s.Device) {
			want *= 2
		}
		s.Aside = want <= room
		if s.Aside && d.HostToDevice > 0 {
			s.Forecast.Switch = float64(f.Weights) / d.HostToDevice
		}
	}
	s.Forecast.HostIdle = uint64(f.HostIdle(s.Aside))
}

// cannotTurn names nodes of a plan of a pair whose devices both models cannot have by
// turns.
func (w *reconciler) cannotTurn(p *Plan) (notes []string) {
	for _, id := range p.nodes() {
		if n := w.node[id]; p.Pair != "" && !n.Turns && slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.Node == id }) {
			notes = append(notes, fmt.Sprintf("node %s has an older distorch, with which both models of a pair need memory of their own there; install this one to have them take turns", n.Name))
		}
	}
	return notes
}
