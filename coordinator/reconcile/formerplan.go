// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/event"
)

// A plan that replaces another because of a failure or a drain remembers the replaced one as its
// former plan. Later replacements pass it on, until the deployment has that layout again.

// allBackGain is how much faster a new plan must be when all nodes of the former plan are back and
// the former plan itself no longer applies.
const allBackGain = 0.05

// displaces reports whether the cause takes a deployment off a plan that it would otherwise keep.
func (c cause) displaces() bool {
	return slices.Contains([]event.Cause{
		event.CauseLeft, event.CauseRestarted, event.CauseMoved, event.CauseUnreachable, event.CauseDevice, event.CauseFailed, event.CauseDrained,
	}, c.class)
}

// formerOf returns the former plan for the plan that replaces now, or nil.
func (w *reconciler) formerOf(spec *Spec, now *Plan, displaced bool) *Plan {
	switch {
	case now == nil || now.DeploymentID != spec.ID || spec.Rebalance == RebalanceNever:
		return nil
	case now.Former != nil:
		return now.Former
	case !displaced || len(now.Stages) == 0:
		return nil
	}
	for _, s := range now.assignments() {
		if o := w.reportedFailure(now, &s); o != nil && o.Unlike { // it would fail again
			return nil
		}
	}
	former := *now
	former.Barred, former.Cause, former.Resumes, former.Replicas = nil, "", 0, nil
	return &former
}

// setFormer sets a plan's former plan, unless both have the same layout. former may be nil.
func (p *Plan) setFormer(former *Plan) {
	if p.Former = former; former != nil && sameLayout(p, former) {
		p.Former = nil
	}
}

// rememberFormer sets the former plan of a deployment's new plan, and of the plans that lost a pipeline to
// it. before holds the decisions that preceded the new plan.
func (w *reconciler) rememberFormer(spec *Spec, now, next *Plan, why cause, before map[string]*Plan) {
	if next.Eviction == nil {
		next.setFormer(w.formerOf(spec, now, why.displaces()))
		w.rememberAbsent(spec, next)
	}
	for i := range w.specs {
		other := &w.specs[i]
		if p := w.next[other.Name]; other != spec && p != before[other.Name] && len(p.Stages) > 0 {
			p.setFormer(w.formerOf(other, cmp.Or(before[other.Name], w.stored[other.Name]), why.displaces()))
		}
	}
}

// rememberAbsent lists in a cache entry's plan the nodes that it had to do without. An entry that is
// loaded during an outage has no former plan, and is planned again when one of these nodes is back.
func (w *reconciler) rememberAbsent(spec *Spec, p *Plan) {
	if spec.Cache == nil || spec.Rebalance == RebalanceNever || len(p.Stages) == 0 {
		return
	}
	absent := slices.Clone(w.absent)
	for i := range w.nodes {
		if n := &w.nodes[i]; w.nodeProblem(spec, n, nil) != "" && !p.usesNode(n.ID) {
			absent = append(absent, Barred{Node: n.ID, Name: n.Name})
		}
	}
	for _, b := range w.localStartOf(spec).faster {
		if !slices.Contains(absent, b) {
			absent = append(absent, b)
		}
	}
	absent = slices.DeleteFunc(absent, func(a Barred) bool {
		return slices.ContainsFunc(p.Barred, func(b Barred) bool { return b.Node == a.Node })
	})
	slices.SortFunc(absent, func(a, b Barred) int { return cmp.Compare(a.Node, b.Node) })
	p.Barred = slices.Concat(p.Barred, absent)
}

// sameLayout reports whether two plans put the same work and weights in the same places.
func sameLayout(a, b *Plan) bool {
	sameTier := func(x, y Tier) bool {
		return x.Kind == y.Kind && x.Node == y.Node && x.Device == y.Device && x.First == y.First && x.Blocks == y.Blocks
	}
	return a.ByTurns == b.ByTurns && slices.EqualFunc(a.assignments(), b.assignments(), func(x, y Stage) bool {
		return x.Node == y.Node && x.Device == y.Device && x.Pipeline == y.Pipeline && x.First == y.First && x.Blocks == y.Blocks &&
			x.Stored == y.Stored && x.Split == y.Split && x.Exchange == y.Exchange && slices.EqualFunc(x.Tiers, y.Tiers, sameTier) &&
			slices.EqualFunc(x.Members, y.Members, func(m, n Member) bool { return m.Share == n.Share }) &&
			slices.EqualFunc(x.Ranks, y.Ranks, func(r, s Rank) bool { return r.Device == s.Device && r.Share == s.Share })
	})
}

// proposeReplacement proposes the successor of a plan that cannot stay. It prefers the former plan, then a
// plan without flapping nodes. It returns nil as propose does.
func (w *reconciler) proposeReplacement(spec *Spec, now *Plan, why cause) *Proposal {
	if former := w.formerOf(spec, now, why.displaces()); former != nil {
		if p, _ := w.restorePlan(spec, former, now); p != nil && w.fitsBeside(spec, p) {
			return &Proposal{Plan: *p}
		}
	}
	if flapping := w.flappingNodes(); why.displaces() && len(flapping) > 0 && spec.Rebalance != RebalanceNever {
		stable := *now
		stable.Barred = slices.Concat(now.Barred, flapping)
		if p := w.tryPlacement(spec, &stable, w.loadedEntries(spec)); p.fits() {
			return w.proposeEvicting(spec, &stable)
		}
	}
	return w.proposeEvicting(spec, now)
}

// flappingNodes returns the exclusions for the registered nodes that are flapping.
func (w *reconciler) flappingNodes() (out []Barred) {
	for i := range w.nodes {
		if n := &w.nodes[i]; w.flapping[n.ID] {
			out = append(out, Barred{Node: n.ID, Name: n.Name, Failed: true, Message: "it had several outages in a row", Revision: n.Revision})
		}
	}
	return out
}

// Return describes how a running deployment gets back to its former plan. At most one of Effects, Forget and
// Obstacle is set. None is set if the deployment has no former plan or is being placed again.
type Return struct {
	// Effects are the writes to make, in order, once the deployment is idle.
	Effects []Effect
	// Exact is true if the effects restore the former plan itself. Otherwise they place the
	// deployment again, on the nodes that are back or with kernels whose trials have finished.
	Exact    bool
	Forget   bool   // the former plan is obsolete
	Obstacle string // the reason for waiting, such as "node b is missing"
}

// PlanReturn decides how a deployment returns to its former plan.
func PlanReturn(s Snapshot, deployment string) Return {
	defer s.recoverPanic(deployment, nil)
	w := newReconciler(s)
	i := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })
	now := w.stored[deployment]
	if i < 0 || now == nil || w.staleReason(&w.specs[i], now) != (cause{}) {
		return Return{}
	}
	spec := &w.specs[i]
	former := w.formerOf(spec, now, w.lostMember(now) != cause{}) // a stage keeps running without a lost member
	if former == nil {
		if effects := w.adoptTriedKernels(spec, now); effects != nil {
			return Return{Effects: effects}
		}
		if spec.Cache == nil || spec.Rebalance == RebalanceNever {
			return Return{}
		}
		return Return{Effects: w.returnEffects(spec, now, w.planAgain(spec, now, now, obstacle{outdated: true}))}
	}
	p, why := w.restorePlan(spec, former, now)
	if p != nil && w.outpaces(now, former) {
		return Return{Forget: true}
	}
	if p != nil {
		p.Cause = "it returns to its former plan"
		w.rememberAbsent(spec, p)
		if effects := w.returnEffects(spec, now, p); effects != nil {
			return Return{Effects: effects, Exact: true}
		}
		why = obstacle{text: "other deployments use its memory", allBack: true}
	}
	if effects := w.returnEffects(spec, now, w.planAgain(spec, former, now, why)); effects != nil {
		return Return{Effects: effects}
	}
	if why.outdated && now.Former != nil {
		return Return{Forget: true}
	}
	return Return{Obstacle: why.text}
}

// outpaces reports whether a plan is clearly faster than its former plan because of a node that joined later.
// Other differences between the two forecasts come from fluctuating rates.
func (w *reconciler) outpaces(now, former *Plan) bool {
	isNew := func(id string) bool {
		return !former.usesNode(id) && !slices.ContainsFunc(former.Unused, func(u Unused) bool { return u.ID == id })
	}
	return now.Forecast.Step*(1+minReplanGain) < former.Forecast.Step && slices.ContainsFunc(now.nodes(), isNew)
}

// planAgain returns a faster plan for a deployment whose former plan cannot be restored although
// some of its nodes are back, or nil.
func (w *reconciler) planAgain(spec *Spec, former, now *Plan, why obstacle) *Plan {
	p := draftPlan(spec, w.excludedNodes(spec, now))
	isBack := func(id string) bool {
		return w.node[id] != nil && w.nodeProblem(spec, w.node[id], p.Barred) == "" && !now.usesNode(id)
	}
	if !why.allBack && !slices.ContainsFunc(former.nodes(), isBack) && !slices.ContainsFunc(now.Barred, func(b Barred) bool { return isBack(b.Node) }) {
		return nil
	}
	step, err := w.placeAgain(&p, spec, now)
	if err != nil {
		return nil
	}
	// An interim plan must be clearly faster, and keep the output unless the spec allows otherwise.
	gain, allowed := minReplanGain, p.Numerics == now.Numerics || p.Numerics == former.Numerics || spec.Rebalance != ""
	if why.allBack || why.outdated {
		gain, allowed = allBackGain, true
	}
	if !allowed || p.Forecast.Step*(1+gain) > step || sameLayout(&p, now) {
		return nil
	}
	p.Cause = "a faster plan is available: " + formatStep(p.Forecast.Step) + " per step instead of " + formatStep(step)
	if !why.outdated {
		p.setFormer(former)
	}
	w.rememberAbsent(spec, &p)
	return &p
}

// placeAgain fills the draft p with a plan that may use the memory of now and of idle cache entries.
// It returns the seconds per step of now's layout, by the current measurements.
func (w *reconciler) placeAgain(p *Plan, spec *Spec, now *Plan) (step float64, err error) {
	free := w.withoutEntries(slices.DeleteFunc(w.loadedEntries(spec), (*entry).isBusy))
	in, err := free.newInputs(p, spec, slices.Concat(w.withFailedLoaders(spec, p.Barred), w.flappingNodes()))
	if err != nil {
		return 0, err
	}
	step = free.currentStepSeconds(p, in, now)
	in.before = loadedPlan(spec, now)
	best, problem, err := free.fitAroundPartitions(p, in)
	if _, problem, err = free.preferAlternating(p, in, best, problem, err); err != nil {
		return 0, err
	}
	p.InputDigest = problem.Digest()
	return step, nil
}

// returnEffects returns the writes that replace now with p: the evictions of idle cache entries that hold its
// memory, then p. It returns nil if p is nil or does not fit even after those evictions. A cache entry never
// evicts one that was used more recently.
func (w *reconciler) returnEffects(spec *Spec, now, p *Plan) []Effect {
	if p == nil {
		return nil
	}
	p.Epoch = now.Epoch + 1
	trial := w.withoutEntries(nil)
	trial.awaited = map[[2]string]*Spec{}
	if !w.fitsBeside(spec, p) {
		trial.next[spec.Name] = p
		if trial.evictForPlan(trial.entryOf(spec), true) != nil || !trial.fitsBeside(spec, p) {
			return nil
		}
	}
	trial.next[spec.Name] = p
	out := trial.displacedReplicas()
	for i := range w.specs {
		if name := w.specs[i].Name; name != spec.Name && trial.next[name] != nil {
			if spec.Cache != nil && w.specs[i].Cache.LastUsed > spec.Cache.LastUsed {
				return nil
			}
			out = append(out, trial.why[name].effect(name, trial.next[name]))
		}
	}
	return append(out, Effect{Deployment: spec.Name, Plan: p, Why: p.Cause, Cause: event.CauseReturned})
}

// withFormer completes a faster plan with its former plan. It returns nil if the deployment should
// not take the faster plan: it uses a flapping node, or the former plan is about to be restored.
func (w *reconciler) withFormer(spec *Spec, now *Plan, b *Better) *Better {
	if b == nil {
		return nil
	}
	former := w.formerOf(spec, now, b.Leaves != "" || w.isContended(now) || w.lostMember(now) != cause{})
	if b.Leaves == "" && slices.ContainsFunc(b.Plan.nodes(), func(id string) bool { return w.flapping[id] }) {
		return nil
	}
	if former != nil && b.Leaves == "" && !b.Grows && spec.Rebalance != RebalanceLive {
		if p, _ := w.restorePlan(spec, former, now); p != nil && w.fitsBeside(spec, p) {
			return nil
		}
	}
	b.Plan.setFormer(former)
	return b
}
