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

// Effect is one write. It is made only if what it changes, and the deployment's
// spec, are still those of the snapshot.
type Effect struct {
	Deployment string
	Plan       *Plan // nil: delete the plan, its spec is gone
	Why        string
	Cause      event.Cause // the class of Why
	Trigger    event.Cause // see event.PlanChanged
	Turn       int         // effects of equal ones may be made in any order, those of lower ones first
	// Amends means that only the on-demand replicas change. The plan keeps its epoch, and Cause is empty.
	Amends bool
	// Of a model whose record gets another graph; there is no deployment then.
	Model string // id
	Graph *graph.Model
}

// Step compares what operators want with the plans and returns the writes that
// are missing: first those of models, then in order of deployment.
func Step(s Snapshot) []Effect {
	w := newReconciler(s)
	out := w.correctGraphs()
	// A plan made here may give room to one that had none, so go round until
	// nothing changes. A plan with stages is not touched again: it ends.
	for range len(w.specs) + 1 {
		changed := false
		for _, spec := range w.reconcileOrder() {
			handled, evicted := w.reconcileCached(spec)
			changed = !handled && w.reconcileDeployment(spec) || evicted || changed
		}
		if !changed {
			break
		}
	}
	out = append(out, w.reconcileReplicas()...)
	for name, p := range w.next {
		out = append(out, Effect{Deployment: name, Plan: p, Why: w.why[name].text, Cause: w.why[name].class, Trigger: w.why[name].trigger})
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
		out[i].Turn = w.orderEffects(out[i])
	}
	slices.SortFunc(out, func(a, b Effect) int {
		return cmp.Or(cmp.Compare(a.Turn, b.Turn), cmp.Compare(a.Deployment, b.Deployment), cmp.Compare(a.Model, b.Model))
	})
	return out
}

// orderEffects orders effects so that a node never sees a plan before the one that frees its memory:
// removals, moves that free memory (one by one, as they were planned), other moves, first plans.
func (w *reconciler) orderEffects(e Effect) int {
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
	}
	return 2 + len(w.specs)
}

// reconcileDeployment gives a deployment a new plan if it needs one.
func (w *reconciler) reconcileDeployment(spec *Spec) bool {
	if m := w.model[spec.Model]; m != nil && m.Corrected != nil && spec.Recorded == nil {
		return false // agents would read the graph that its record still has
	}
	now := w.plan(spec.Name)
	why := w.staleReason(spec, now)
	drain := why == (cause{})
	if drain {
		why = w.drainedNode(spec, now)
	}
	if why == (cause{}) {
		return false
	}
	next, reasons := maps.Clone(w.next), maps.Clone(w.why)
	p := w.replace(spec, now, why)
	w.explainRefusal(spec, p)
	if drain && p.Err != nil { // it stays where it runs
		return false
	}
	if p == nil || p.Err != nil {
		p = cmp.Or(w.undoDrain(spec, now), p)
	}
	if p == nil || now != nil && now.of(spec) && sameRefusal(now, &p.Plan) {
		return false
	}
	if w.shouldWaitForNodes(now, &p.Plan) {
		w.next, w.why = next, reasons // nobody makes room for it yet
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
	p.Plan.Cause = w.why[spec.Name].short()
	w.next[spec.Name] = &p.Plan
	w.queue(&p.Plan)
	return true
}

// sameRefusal says whether both plans refuse with the same words.
func sameRefusal(a, b *Plan) bool {
	return len(a.Stages) == 0 && len(b.Stages) == 0 && a.Infeasible == b.Infeasible && a.Eviction.equal(b.Eviction) && slices.Equal(a.Barred, b.Barred)
}

// cause is why a deployment needs another plan; the zero one is that it needs none.
type cause struct {
	class event.Cause
	text  string
	lost  string // name of the node that is not there any more

	trigger event.Cause // see event.PlanChanged
}

// short says it to who waits for the next plan.
func (c cause) short() string {
	switch {
	case c.class == event.CauseFirst, c.class == event.CauseChanged, c.class == event.CauseRoom, c.class == event.CauseRequested:
		return ""
	case c.lost != "":
		return "node " + c.lost + " lost"
	}
	return c.text
}

// staleReason returns why a deployment needs a new plan.
func (w *reconciler) staleReason(spec *Spec, p *Plan) cause {
	switch {
	case p == nil:
		return cause{class: event.CauseFirst, text: "first plan"}
	case !p.of(spec):
		return cause{class: event.CauseChanged, text: "the deployment changed"}
	case len(p.Stages) == 0:
		return cause{class: event.CauseRoom, text: "it could not be placed before"}
	case w.hasOutdatedGraph(p):
		return cause{class: event.CauseGraph, text: "the graph of " + p.ModelName + " was corrected"}
	}
	for i := range p.Stages {
		if c := w.staleStage(p, &p.Stages[i]); c != (cause{}) {
			return c
		}
	}
	for _, s := range p.assignments() { // a member that is lost is done without, one that never could is not
		if o := w.failure(p, &s); o != nil {
			return cause{class: event.CauseFailed, text: "node " + s.Name + " failed: " + o.Message}
		}
	}
	if p.usesRemoteRAM() { // no plan can be loaded beside it, so none takes its place later
		if c := w.lostMember(p); c != (cause{}) {
			return c
		}
	}
	if a, b := w.partitionedLink(p); a != nil {
		return cause{class: event.CauseUnreachable, text: "nodes " + a.Name + " and " + b.Name + " do not reach each other"}
	}
	if why := w.staleCopy(spec, p); why != "" {
		return cause{class: event.CauseFiles, text: why}
	}
	return cause{}
}

// staleStage says why a stage cannot be where the plan has it.
func (w *reconciler) staleStage(p *Plan, s *Stage) cause {
	for _, seat := range s.needed() {
		if c := w.staleAssignment(p, &seat); c != (cause{}) {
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
		return cause{class: event.CauseLeft, text: "node " + s.Name + " left the cluster", lost: s.Name}
	case n.Incarnation != s.Incarnation:
		return cause{class: event.CauseRestarted, text: "node " + s.Name + " restarted"}
	case n.Address != s.Address:
		return cause{class: event.CauseMoved, text: "node " + s.Name + " has another address"}
	case w.nodeQuarantine(n) != nil:
		return cause{class: event.CauseUnreachable, text: "node " + s.Name + " cannot be reached at " + n.Address + ": " + w.nodeQuarantine(n).Why, lost: s.Name}
	}
	for _, name := range s.devices() {
		if n.device(name) == nil {
			return cause{class: event.CauseDevice, text: "node " + s.Name + " lost device " + name + n.why(name)}
		}
	}
	if c := w.staleTier(n, s); c != (cause{}) {
		return c
	}
	if o := w.failure(p, s); o != nil {
		return cause{class: event.CauseFailed, text: "node " + s.Name + " failed: " + o.Message}
	}
	return cause{}
}

// why says what happened to a device.
func (n *Node) why(device string) string {
	for _, l := range n.Lost {
		if l.Name == device {
			return ": " + l.Reason
		}
	}
	return ""
}

// staleTier says why a stage's blocks cannot rest where the plan has them.
func (w *reconciler) staleTier(n *Node, s *Stage) cause {
	for _, t := range s.Tiers {
		o := w.node[t.Node]
		if t.Kind == placement.TierDonor && n.device(t.Device) == nil {
			return cause{class: event.CauseDevice, text: "node " + s.Name + " lost device " + t.Device + n.why(t.Device)}
		}
		if t.Kind != placement.TierRemote {
			continue
		}
		keeper := "node " + t.Name + ", which keeps blocks, "
		switch {
		case o == nil:
			return cause{class: event.CauseLeft, text: keeper + "left the cluster", lost: t.Name}
		case o.Incarnation != t.Incarnation:
			return cause{class: event.CauseRestarted, text: keeper + "restarted"}
		case o.Address != t.Address:
			return cause{class: event.CauseMoved, text: keeper + "has another address"}
		case w.nodeQuarantine(o) != nil:
			return cause{class: event.CauseUnreachable, text: keeper + "cannot be reached: " + w.nodeQuarantine(o).Why, lost: t.Name}
		}
	}
	return cause{}
}

// failure is what a stage's node says if it could not do what the plan asks.
func (w *reconciler) failure(p *Plan, s *Stage) *Observed {
	o := w.observed[[2]string{cmp.Or(s.ReportedAs, p.Deployment), s.Node}]
	if o == nil || !o.Failed || o.DeploymentID != p.DeploymentID || o.Epoch != p.Epoch || o.Incarnation != s.Incarnation {
		return nil
	}
	return o
}

// excludedNodes carries over the nodes that a deployment excludes, and adds those that its plan has
// just lost.
func (w *reconciler) excludedNodes(spec *Spec, p *Plan) []Barred {
	if p == nil || !p.of(spec) {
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
		case b.File != "" && b.File != w.fileOf(spec.Model, b.Node), w.hasOutdatedGraph(p):
			// What failed was another file, or another graph.
		case b.Failed && !b.Lifted && n.Revision == b.Revision:
			add(b)
		}
	}
	seats := p.assignments()
	for i := range seats {
		s := &seats[i]
		for _, t := range s.Tiers {
			if t.Kind == placement.TierRemote && w.node[t.Node] == nil {
				add(Barred{Node: t.Node, Name: t.Name})
			}
		}
		n, o := w.node[s.Node], w.failure(p, s)
		switch {
		case n == nil:
			add(Barred{Node: s.Node, Name: s.Name})
		case o == nil, o.Lifted, o.Ungiven != "", o.Unlike, o.File != "" && o.File != w.fileOf(spec.Model, s.Node), w.hasOutdatedGraph(p):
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
