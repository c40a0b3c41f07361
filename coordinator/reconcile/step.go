// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/placement"
)

// Effect is one write to the store. It must be applied only if its target and the deployment's spec have not
// changed since the snapshot.
type Effect struct {
	Deployment string
	Plan       *Plan // nil: delete the plan, because its spec is gone
	Why        string
	Cause      event.Cause // the class of Why
	Trigger    event.Cause // see event.PlanChanged
	Turn       int         // lower turns are applied first; effects of one turn may be applied in any order
	// FailedNode and FailedDevice name the subject of a failure. See event.PlanChanged.
	FailedNode, FailedDevice string
	Stalled                  bool
	// Amends means that only the on-demand replicas change. The plan keeps its epoch, and Cause is empty.
	Amends bool
	// Model and Graph are set if the effect corrects the graph in a model's record. Deployment is empty then.
	Model string // id
	Graph *graph.Model
}

// Step compares the specs with the plans and returns the writes that reconcile them. They are sorted by Turn,
// then by deployment and model.
func Step(s Snapshot) []Effect { return stepWithout(s, map[string]error{}) }

// stepWithout is Step without planning the failed deployments. If planning another one panics, it adds that one
// and starts again, which discards its tentative evictions.
func stepWithout(s Snapshot, failed map[string]error) []Effect {
	w := newReconciler(s)
	out := w.correctGraphs()
	// A new plan may free memory for a deployment that did not fit, so repeat until nothing changes. The loop
	// converges, because a new plan with stages is not replaced again.
	for range len(w.specs) + 1 {
		changed := false
		for _, spec := range w.reconcileOrder() {
			if err := failed[spec.Name]; err != nil {
				w.refuseAfterPanic(&s, spec, err)
				continue
			}
			failed[spec.Name] = s.Try(spec.Name, func() {
				handled, evicted := w.reconcileCached(spec)
				changed = !handled && w.reconcileDeployment(spec) || evicted || changed
			})
			if failed[spec.Name] != nil {
				return stepWithout(s, failed)
			}
		}
		if !changed {
			break
		}
	}
	out = append(out, w.tryReplicas(&s)...)
	for name, p := range w.next {
		out = append(out, w.why[name].effect(name, p))
	}
	wanted := map[string]bool{}
	for i := range w.specs {
		wanted[w.specs[i].Name] = true
	}
	for _, name := range slices.Sorted(maps.Keys(w.stored)) {
		if !wanted[name] {
			out = append(out, Effect{Deployment: name, Why: "the deployment was removed", Cause: event.CauseRemoved})
		}
	}
	for i := range out {
		out[i].Turn = w.effectTurn(out[i])
	}
	slices.SortFunc(out, func(a, b Effect) int {
		return cmp.Or(cmp.Compare(a.Turn, b.Turn), cmp.Compare(a.Deployment, b.Deployment), cmp.Compare(a.Model, b.Model))
	})
	return out
}

// effectTurn returns Effect.Turn, so that a node never sees a plan before the one that frees its memory. The
// order is: removals, moves that free memory (one by one, as they were planned), other moves, first plans.
func (w *reconciler) effectTurn(e Effect) int {
	old := w.stored[e.Deployment]
	switch {
	case e.Amends: // other plans count on the memory of removed replicas
		return -2
	case e.Model != "", e.Cause == event.CauseUnloaded: // evictions to RAM need the RAM of unloaded entries
		return -1
	case e.Plan == nil, len(e.Plan.Stages) == 0:
		return 0
	case old != nil && w.freesMemory(old, e.Plan):
		return 1 + slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == e.Deployment })
	case old != nil && len(old.Stages) > 0:
		return 1 + len(w.specs)
	case e.Plan.Pair == e.Deployment: // agents load plans as they arrive, and a pair's first model is needed first
		return 3 + len(w.specs)
	}
	return 2 + len(w.specs)
}

// reconcileDeployment gives a deployment a new plan if it needs one.
func (w *reconciler) reconcileDeployment(spec *Spec) bool {
	if m := w.model[spec.Model]; m != nil && m.Corrected != nil && spec.Recorded == nil {
		return false // agents would still read the outdated graph from its record
	}
	now := w.plan(spec.Name)
	why := w.staleReason(spec, now)
	drain := why == (cause{})
	if drain {
		why = w.drainReason(spec, now)
	}
	if why == (cause{}) {
		return false
	}
	next, reasons := maps.Clone(w.next), maps.Clone(w.why)
	p := w.proposeReplacement(spec, now, why)
	w.explainRefusal(spec, p)
	w.explainPause(spec, p)
	if drain && p.Err != nil { // it fits nowhere else, so it stays on the drained node
		return false
	}
	if p == nil || p.Err != nil {
		p = cmp.Or(w.undoDrain(spec, now), p)
	}
	if p == nil || now != nil && now.isForSpec(spec) && sameRefusal(now, &p.Plan) {
		return false
	}
	if w.shouldWaitForNodes(now, &p.Plan) {
		w.next, w.why = next, reasons // undo the evictions for the unused plan
		return false
	}
	w.rememberFormer(spec, now, &p.Plan, why, next)
	p.Plan.Epoch = 1
	if old := w.stored[spec.Name]; old != nil {
		p.Plan.Epoch = old.Epoch + 1
	}
	if w.why[spec.Name] == (cause{}) {
		w.why[spec.Name] = why
	}
	p.Plan.Cause = w.why[spec.Name].summary()
	w.next[spec.Name] = &p.Plan
	w.addQueuedLoad(&p.Plan)
	return true
}

// sameRefusal reports whether both plans are refusals with the same reason.
func sameRefusal(a, b *Plan) bool {
	return len(a.Stages) == 0 && len(b.Stages) == 0 && a.Infeasible == b.Infeasible && a.Eviction.equal(b.Eviction) && slices.Equal(a.Barred, b.Barred)
}

// cause is the reason why a deployment needs a new plan. The zero value means that it needs none.
type cause struct {
	class event.Cause
	text  string

	node    string      // name of the node that failed, if there is one
	device  string      // its lost device, with event.CauseDevice
	stalled bool        // see Blame
	trigger event.Cause // see event.PlanChanged
}

// effect returns the write of a plan that has this cause.
func (c cause) effect(deployment string, p *Plan) Effect {
	return Effect{Deployment: deployment, Plan: p, Why: c.text, Cause: c.class, Trigger: c.trigger, FailedNode: c.node, FailedDevice: c.device, Stalled: c.stalled}
}

// summary returns the cause as a short text for clients that wait for the next plan, or "" for a routine cause.
func (c cause) summary() string {
	switch {
	case c.class == event.CauseFirst, c.class == event.CauseChanged, c.class == event.CauseRoom, c.class == event.CauseRequested:
		return ""
	case c.stalled:
		return "node " + c.node + " stalled"
	case c.node != "" && (c.class == event.CauseLeft || c.class == event.CauseUnreachable):
		return "node " + c.node + " lost"
	}
	return c.text
}

// staleReason returns why a deployment needs a new plan.
func (w *reconciler) staleReason(spec *Spec, p *Plan) cause {
	switch {
	case p == nil:
		return cause{class: event.CauseFirst, text: "first plan"}
	case !p.isForSpec(spec):
		return cause{class: event.CauseChanged, text: "the deployment changed"}
	case len(p.Stages) == 0:
		return cause{class: event.CauseRoom, text: "it could not be placed before"}
	case w.hasOutdatedGraph(p):
		return cause{class: event.CauseGraph, text: "the graph of " + p.ModelName + " was corrected"}
	}
	if c := w.pauseCause(p.nodes()...); c != (cause{}) { // This includes members and donors.
		return c
	}
	for i := range p.Stages {
		if c := w.staleStage(p, &p.Stages[i]); c != (cause{}) {
			return c
		}
	}
	for _, s := range p.assignments() { // a stage tolerates a lost member, but not one that reported a failure
		if o := w.reportedFailure(p, &s); o != nil {
			return cause{class: event.CauseFailed, node: s.Name, text: "node " + s.Name + " failed: " + o.Message}
		}
	}
	// A moved member cannot rejoin, because its leader dials the plan's address. With remote RAM, no
	// successor can be loaded beside the plan later.
	if c := w.lostMember(p); c.class == event.CauseMoved || c != (cause{}) && p.usesRemoteRAM() {
		return c
	}
	if a, b := w.partitionedLink(p); a != nil {
		return cause{class: event.CauseUnreachable, text: "nodes " + a.Name + " and " + b.Name + " do not reach each other"}
	}
	return w.staleCopyCause(spec, p)
}

// staleStage returns why a stage cannot stay where the plan has it, or the zero cause.
func (w *reconciler) staleStage(p *Plan, s *Stage) cause {
	for _, assignment := range s.requiredAssignments() {
		if c := w.staleAssignment(p, &assignment); c != (cause{}) {
			return c
		}
	}
	return cause{}
}

// staleAssignment is staleStage for one device assignment.
func (w *reconciler) staleAssignment(p *Plan, s *Stage) cause {
	n := w.node[s.Node]
	switch {
	case n == nil:
		return cause{class: event.CauseLeft, node: s.Name, text: "node " + s.Name + " left the cluster"}
	case n.Incarnation != s.Incarnation:
		return cause{class: event.CauseRestarted, node: s.Name, text: "node " + s.Name + " restarted"}
	case w.pauseCause(n.ID) != cause{}:
		return w.pauseCause(n.ID)
	case n.Address != s.Address:
		return cause{class: event.CauseMoved, node: s.Name, text: "node " + s.Name + " has another address"}
	case w.nodeQuarantine(n) != nil && w.nodeQuarantine(n).Stalled:
		return cause{class: event.CauseUnreachable, node: s.Name, stalled: true, text: "node " + s.Name + " has stalled: " + w.nodeQuarantine(n).Why}
	case w.nodeQuarantine(n) != nil:
		return cause{class: event.CauseUnreachable, node: s.Name, text: "node " + s.Name + " cannot be reached at " + n.Address + ": " + w.nodeQuarantine(n).Why}
	}
	for _, name := range s.devices() {
		if n.device(name) == nil {
			return cause{class: event.CauseDevice, node: s.Name, device: name, text: "node " + s.Name + " lost device " + name + n.lossDetail(name)}
		}
	}
	if c := w.staleTier(n, s); c != (cause{}) {
		return c
	}
	if o := w.reportedFailure(p, s); o != nil {
		return cause{class: event.CauseFailed, node: s.Name, text: "node " + s.Name + " failed: " + o.Message}
	}
	return cause{}
}

// lossDetail returns ": REASON" for a lost device, or "" if the reason is unknown.
func (n *Node) lossDetail(device string) string {
	for _, l := range n.Lost {
		if l.Name == device {
			return ": " + l.Reason
		}
	}
	return ""
}

// staleTier returns why a stage's offloaded blocks cannot stay in their tiers, or the zero cause.
func (w *reconciler) staleTier(n *Node, s *Stage) cause {
	for _, t := range s.Tiers {
		o := w.node[t.Node]
		if t.Kind == placement.TierDonor && n.device(t.Device) == nil {
			return cause{class: event.CauseDevice, node: s.Name, device: t.Device, text: "node " + s.Name + " lost device " + t.Device + n.lossDetail(t.Device)}
		}
		if t.Kind != placement.TierRemote {
			continue
		}
		keeper := "node " + t.Name + ", which keeps blocks, "
		switch {
		case o == nil:
			return cause{class: event.CauseLeft, node: t.Name, text: keeper + "left the cluster"}
		case o.Incarnation != t.Incarnation:
			return cause{class: event.CauseRestarted, node: t.Name, text: keeper + "restarted"}
		case o.Address != t.Address:
			return cause{class: event.CauseMoved, node: t.Name, text: keeper + "has another address"}
		case w.nodeQuarantine(o) != nil:
			return cause{class: event.CauseUnreachable, node: t.Name, text: keeper + "cannot be reached: " + w.nodeQuarantine(o).Why}
		}
	}
	return cause{}
}

// reportedFailure returns the failure that a stage's node has reported for this plan, or nil.
func (w *reconciler) reportedFailure(p *Plan, s *Stage) *Observed {
	o := w.observed[[2]string{cmp.Or(s.ReportedAs, p.Deployment), s.Node}]
	if o == nil || !o.Failed || o.DeploymentID != p.DeploymentID || o.Epoch != p.Epoch || o.Incarnation != s.Incarnation {
		return nil
	}
	return o
}

// excludedNodes returns the nodes that a deployment's next plan must avoid: the exclusions of p that still
// apply, and the nodes that p has just lost.
func (w *reconciler) excludedNodes(spec *Spec, p *Plan) []Barred {
	if p == nil || !p.isForSpec(spec) {
		return nil
	}
	type key struct {
		node, device string
		donor        bool
	}
	out := map[key]Barred{}
	add := func(b Barred) { out[key{b.Node, b.Device, b.Donor}] = b }
	for _, b := range p.Barred {
		n := w.node[b.Node]
		switch {
		case n == nil:
			add(Barred{Node: b.Node, Name: b.Name})
		case b.File != "" && b.File != w.fileVersion(spec.Model, b.Node), p.Graph != "" && w.hasOutdatedGraph(p):
			// The failure was with another file or graph, so the exclusion ends. A waiting or refused plan has no graph.
		case b.Failed && !b.Lifted && n.Revision == b.Revision:
			add(b)
		}
	}
	assignments := p.assignments()
	for i := range assignments {
		s := &assignments[i]
		for _, t := range s.Tiers {
			if t.Kind == placement.TierRemote && w.node[t.Node] == nil {
				add(Barred{Node: t.Node, Name: t.Name})
			}
		}
		n, o := w.node[s.Node], w.reportedFailure(p, s)
		switch {
		case n == nil:
			add(Barred{Node: s.Node, Name: s.Name})
		case o == nil, o.Lifted, o.Ungiven != "", o.Unlike, o.File != "" && o.File != w.fileVersion(spec.Model, s.Node), w.hasOutdatedGraph(p):
		case o.Donor != "":
			if d := w.node[o.Donor]; d != nil {
				add(Barred{Node: d.ID, Name: d.Name, Failed: true, Message: o.Message, Revision: d.Revision, Donor: true})
			}
		default:
			add(Barred{Node: s.Node, Name: s.Name, Failed: true, Message: o.Message, Revision: n.Revision, Device: o.Device, File: o.File})
		}
	}
	return slices.SortedFunc(maps.Values(out), func(a, b Barred) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Device, b.Device))
	})
}
