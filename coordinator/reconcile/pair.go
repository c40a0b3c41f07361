// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"path"
	"slices"

	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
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

// computesOn reports whether the plan has a stage or a member on a device. p may be nil.
func (p *Plan) computesOn(node, device string) bool {
	return p != nil && slices.ContainsFunc(p.assignments(), func(s Stage) bool { return s.Node == node && s.Device == device })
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
	p, by := *out, *in
	by.withheld, by.alternates = newWithheldByForm(), true
	by.layersOnly = in.model.Graph.HasCaches() // A group that lacked memory of its own may fit by turns.
	plan, shared, turnsErr := w.fitAroundPartitions(&p, &by)
	if turnsErr != nil || err == nil && p.imageSeconds() >= out.imageSeconds() {
		return best, problem, err
	}
	*out, *in = p, by
	return plan, shared, nil
}

// mayDeadlock reports whether a plan takes turns with a group that has a common device and another leader. A member
// holds its device while it waits for the others, so two such groups could wait for each other forever.
func (w *reconciler) mayDeadlock(p *Plan, in *inputs) bool {
	other := w.partnerPlan(in.spec)
	if other == nil || !p.alternatesWith(other) {
		return false
	}
	for _, s := range p.Stages {
		for _, o := range other.Stages {
			if s.Node == o.Node && s.Device == o.Device || w.staleAssignment(other, &o) != (cause{}) {
				continue
			}
			isCommon := func(m Member) bool {
				return slices.ContainsFunc(o.Members, func(x Member) bool { return x.Node == m.Node && x.Device == m.Device })
			}
			if slices.ContainsFunc(s.Members, isCommon) {
				return true
			}
		}
	}
	return false
}

// preferPairWithoutSwap splits the model of a pair that is placed first by layers, if sharing tokens saves less time
// than swapping the group's weights takes. Otherwise it returns best and problem unchanged.
func (w *reconciler) preferPairWithoutSwap(out *Plan, in *inputs, best *placement.Plan, problem placement.Problem) (*placement.Plan, placement.Problem) {
	if in.spec.Pair == "" || in.spec.split() != placement.SplitAuto || in.keep != nil || w.partnerPlan(in.spec).hasStages() {
		return best, problem
	}
	swap := w.groupSwapSeconds(out, in)
	if swap == 0 {
		return best, problem
	}
	p, layered := *out, *in
	layered.withheld, layered.layersOnly = newWithheldByForm(), true
	plan, layeredProblem, err := w.fitAroundPartitions(&p, &layered)
	if err != nil || p.imageSeconds() > out.imageSeconds()+swap {
		return best, problem
	}
	*out, *in = p, layered
	return plan, layeredProblem
}

// groupSwapSeconds returns the time of a swap if the other model of a pair gets the same groups as p. It is 0 for a
// plan without groups, and if both models fit on the members together.
func (w *reconciler) groupSwapSeconds(p *Plan, in *inputs) (seconds float64) {
	fitsTwice := true
	for _, s := range p.assignments() {
		if n := w.node[s.Node]; len(s.Members) > 0 {
			free := saturatingSub(n.memory(n.device(s.Device)), w.usedByOthers(n.ID, in).devices[s.Device])
			seconds, fitsTwice = max(seconds, s.Forecast.Switch), fitsTwice && 2*s.Forecast.PeakBytes <= free
		}
	}
	if fitsTwice {
		return 0
	}
	return seconds
}

// imageSeconds returns how long the model's part of an image takes.
func (p *Plan) imageSeconds() float64 { return stepsPerTurn*p.Forecast.Step + p.Forecast.Switch }

// setAlternation records in a filled plan whether its model takes turns on a device, and how long a switch to
// it takes.
func (w *reconciler) setAlternation(p *Plan, in *inputs) {
	p.ByTurns, p.Forecast.Switch = false, 0
	other := w.partnerPlan(in.spec)
	for _, s := range p.assignments() {
		if in.alternates && other.computesOn(s.Node, s.Device) {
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
	for _, s := range p.assignments() {
		if other.computesOn(s.Node, s.Device) {
			seconds = max(seconds, s.Forecast.Switch)
		}
	}
	return seconds
}

// forecastIdleStage sets the memory that one device of a stage keeps while the other model of a pair uses it, and
// the time to read its weights from the file again. window is the device memory in which a member receives rows.
func (w *reconciler) forecastIdleStage(out *Plan, in *inputs, s *Stage, f *Footprint, window uint64) {
	if in.spec.Pair == "" {
		return
	}
	n := w.node[s.Node]
	s.Forecast.Idle, s.Forecast.HostIdle = uint64(f.Idle())+window, uint64(f.HostIdle(false))
	if n.Load > 0 {
		s.Forecast.Switch = float64(f.File) / n.Load
	}
	if r, ok := n.device(s.Device).rates(out.DType, largestActivation(in.model.Graph, out.Workload)); ok && !s.Stored && r.Expand > 0 {
		s.Forecast.Switch += float64(f.Weights) / r.Expand
	}
}

// shareDiskRate lengthens each member's swap from the file, because the members of a node read at the same time.
func (s *Stage) shareDiskRate() {
	for k := range s.Members {
		m, readers := &s.Members[k], 0
		for _, o := range s.Members {
			if o.Node == m.Node {
				readers++
			}
		}
		if m.Forecast.Switch *= float64(readers); k == 0 {
			s.Forecast.Switch = m.Forecast.Switch
		}
	}
}

// keepIdleWeightsInRAM lets the weights of a pair's next stage wait in RAM between its turns, if RAM holds those of
// both models. That applies to all members or to none, because a group waits for its slowest member.
func (w *reconciler) keepIdleWeightsInRAM(out *Plan, in *inputs, s *Stage) {
	if in.spec.Pair == "" {
		return
	}
	wanted := map[string]uint64{} // by node
	for k, a := range (&Plan{Stages: []Stage{*s}}).assignments() {
		if !w.node[a.Node].device(a.Device).isDiscrete() {
			return
		}
		own := s.unpooledCopyBytes(k, &a.Seat) + a.Forecast.HostPeakBytes
		if wanted[a.Node] += own; !w.partnerPlan(in.spec).computesOn(a.Node, a.Device) {
			wanted[a.Node] += own // the other model needs as much
		}
	}
	for id, bytes := range wanted {
		free := saturatingSub(w.node[id].hostMemory(), w.usedByOthers(id, in).host)
		for _, earlier := range out.assignments() {
			if earlier.Node == id {
				free = saturatingSub(free, earlier.Forecast.HostPeakBytes, earlier.Forecast.HostIdle)
			}
		}
		if bytes > free {
			return
		}
	}
	keepInRAM := func(member int, seat *Seat) {
		seat.Forecast.HostIdle = s.unpooledCopyBytes(member, seat)
		if rate := w.node[seat.Node].device(seat.Device).HostToDevice; rate > 0 {
			seat.Forecast.Switch = float64(seat.Forecast.RAMCopyBytes) / rate
		}
	}
	s.Aside = true
	keepInRAM(0, &s.Seat)
	for k := range s.Members {
		keepInRAM(k, &s.Members[k].Seat)
	}
}

// unpooledCopyBytes returns the RAM that a member's copy of its resident weights adds to those of the earlier members.
// An agent keeps equal blocks once. One of them still counts, because a member copies a block before it compares it.
func (s *Stage) unpooledCopyBytes(member int, seat *Seat) uint64 {
	bytes := seat.Forecast.RAMCopyBytes
	if member == 0 || s.isIsland() {
		return bytes
	}
	m := &s.Members[member]
	hasSameWeights := func(earlier Member) bool {
		return earlier.hasFormatOf(m) && slices.Equal(earlier.Without, m.Without) && earlier.Forecast.RAMCopyBytes >= bytes
	}
	if slices.ContainsFunc(s.Members[:member], hasSameWeights) {
		return bytes / uint64(max(s.Blocks, 1))
	}
	return bytes
}

// idleBytes returns the device memory that a member keeps for other members' rows while it is idle. A device with its
// own memory receives them in RAM, and keeps none.
func (m exchangeMemory) idleBytes(d *Device, kv string) uint64 {
	switch {
	case d.needsCopies():
		return 0
	case kv != "":
		return uint64(m.ram + m.int8KV)
	}
	return uint64(m.ram)
}

// partnerWindowBytes returns the memory that a member must leave free for the idle window of the other model of its
// pair, as long as that model is not on the device.
func (w *reconciler) partnerWindowBytes(in *inputs, s *placement.Stage) uint64 {
	d := w.node[string(s.Node)].device(s.Device)
	if in.spec.Pair == "" || d.needsCopies() || w.partnerPlan(in.spec).computesOn(string(s.Node), s.Device) {
		return 0
	}
	memory, _, _ := in.memberMemory(s, d) // It has succeeded for the member's own plan.
	return memory.idleBytes(d, s.KV)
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
