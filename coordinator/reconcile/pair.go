// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"path"
	"slices"

	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
)

// stepsPerTurn is the number of steps that one model of a pair typically runs before the other takes over:
// half of an image's steps.
const stepsPerTurn = 10

// partnerPlan returns the plan of the other model of a pair after the decisions so far, or nil.
func (w *reconciler) partnerPlan(spec *Spec) *Plan {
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

// computesOn reports whether the plan has a stage on a device. p may be nil.
func (p *Plan) computesOn(node, device string) bool {
	return p != nil && slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.Node == node && s.Device == device })
}

// alternatesWith reports whether two plans belong to a pair of models that take turns on their devices.
func (p *Plan) alternatesWith(q *Plan) bool {
	return p.Pair != "" && p.Pair == q.Pair && p.Deployment != q.Deployment && (p.ByTurns || q.ByTurns)
}

// preferAlternating tries to place one model of a pair in the memory of the other, so that they take turns.
// It chooses that plan if it is faster, or if no other plan fits. Otherwise it returns best, problem and err
// unchanged.
func (w *reconciler) preferAlternating(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem, err error) (*placement.Plan, placement.Problem, error) {
	other := w.partnerPlan(in.spec)
	if other == nil || len(other.Stages) == 0 || in.keep != nil || err != nil && !Infeasible(err) {
		return best, problem, err
	}
	if in.spec.StateBits > 0 && other.IsGrouped() { // members never release their devices
		return best, problem, err
	}
	p, by := *out, *in
	by.withheld, by.alternates = newWithheldByForm(), true
	plan, shared, turnsErr := w.fitAroundPartitions(&p, &by)
	if turnsErr != nil || err == nil && p.imageSeconds() >= out.imageSeconds() {
		return best, problem, err
	}
	*out, *in = p, by
	return plan, shared, nil
}

// imageSeconds returns how long the model's part of an image takes.
func (p *Plan) imageSeconds() float64 { return stepsPerTurn*p.Forecast.Step + p.Forecast.Switch }

// setAlternation records in a filled plan whether its model takes turns on a device, and how long a switch to
// it takes.
func (w *reconciler) setAlternation(p *Plan, in *inputs) {
	p.ByTurns, p.Forecast.Switch = false, 0
	other := w.partnerPlan(in.spec)
	for i := range p.Stages {
		if s := &p.Stages[i]; in.alternates && other.computesOn(s.Node, s.Device) {
			p.ByTurns, p.Forecast.Switch = true, max(p.Forecast.Switch, s.Forecast.Switch)
		}
	}
}

// Switch returns the seconds until one model of a pair can compute after the other has. It is 0 if each has
// its own memory.
func Switch(p, other *Plan) (seconds float64) {
	if !p.alternatesWith(other) {
		return 0
	}
	for i := range p.Stages {
		if s := &p.Stages[i]; other.computesOn(s.Node, s.Device) {
			seconds = max(seconds, s.Forecast.Switch)
		}
	}
	return seconds
}

// forecastIdleStage sets the memory that a stage keeps while the other model of a pair uses its device, and
// the time to switch back. The weights wait in RAM if it can hold those of both models.
func (w *reconciler) forecastIdleStage(out *Plan, in *inputs, s *Stage, f *Footprint) {
	if in.spec.Pair == "" {
		return
	}
	n := w.node[s.Node]
	d := n.device(s.Device)
	s.Forecast.Idle = uint64(f.Idle())
	if n.Load > 0 {
		s.Forecast.Switch = float64(f.File) / n.Load
	}
	if r, ok := d.rates(out.DType, largestActivation(in.model.Graph, out.Workload)); ok && !s.Stored && r.Expand > 0 {
		s.Forecast.Switch += float64(f.Weights) / r.Expand
	}
	if d.isDiscrete() {
		freeBytes := saturatingSub(n.hostMemory(), w.usedByOthers(n.ID, in).host, s.Forecast.HostPeakBytes)
		for i := range out.Stages {
			if o := &out.Stages[i]; o.Node == s.Node {
				freeBytes = saturatingSub(freeBytes, o.Forecast.HostPeakBytes, o.Forecast.HostIdle)
			}
		}
		want := uint64(f.HostIdle(true))
		if !w.partnerPlan(in.spec).computesOn(s.Node, s.Device) {
			want = 2*want + s.Forecast.HostPeakBytes // the other model needs RAM for its offloaded blocks too
		}
		s.Aside = want <= freeBytes
		if s.Aside && d.HostToDevice > 0 {
			s.Forecast.Switch = float64(f.Weights) / d.HostToDevice
		}
	}
	s.Forecast.HostIdle = uint64(f.HostIdle(s.Aside))
}

// noAlternationNotes returns a note for each node of a pair's plan whose agent is too old to let the models
// take turns.
func (w *reconciler) noAlternationNotes(p *Plan) (notes []string) {
	for _, id := range p.nodes() {
		if n := w.node[id]; p.Pair != "" && !n.Turns && slices.ContainsFunc(p.Stages, func(s Stage) bool { return s.Node == id }) {
			notes = append(notes, fmt.Sprintf("node %s has an older distorch, with which both models of a pair need memory of their own there; install this one to have them take turns", n.Name))
		}
	}
	return notes
}

// isPairTooLargeToDequantise reports whether the dequantised weights of a pair's model exceed every GPU. They would
// save little time, and take the RAM that the other model and the text encoder need.
func (w *reconciler) isPairTooLargeToDequantise(in *inputs) bool {
	holdsWeights := func(d *Device) bool { return !d.isDiscrete() || bytesIn(d.Allocatable) > in.table.packed.Weights() }
	return in.isModelOfPair() && in.table.storedIsSmaller &&
		!slices.ContainsFunc(w.nodes, func(n Node) bool { return slices.ContainsFunc(n.computingDevices(), holdsWeights) })
}

// isModelOfPair reports whether the deployment takes turns with a second model. With state bits, a loader deploys each
// of them separately, and both may then be loaded again for every video.
func (in *inputs) isModelOfPair() bool {
	if in.spec.Pair != "" || in.spec.StateBits == 0 {
		return in.spec.Pair != ""
	}
	params, _ := families.Params(in.model.Arch, in.model.Params) // nil for a file of no known family
	return planner.UsualRequest(params, path.Base(in.model.Name)).IsPair
}
