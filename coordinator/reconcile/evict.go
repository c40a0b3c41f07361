// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// sameSpeedMargin is the fraction by which a step may be slower without justifying an eviction.
const sameSpeedMargin = 0.05

// errWaiting is the error of a proposal that fits when runs of other deployments have ended.
var errWaiting = errors.New("it waits for runs of other deployments to end")

// withoutEntries returns a copy of the reconciler in which the entries are unloaded.
func (w *reconciler) withoutEntries(entries []*entry) *reconciler {
	out := *w
	out.next, out.why = maps.Clone(w.next), maps.Clone(w.why)
	for _, e := range entries {
		out.unload(e, "")
	}
	return &out
}

// releaseCache unloads all cache entries, except the spec's neighbours and a resident other model of its pair. A dry
// run counts their memory as free.
func (w *reconciler) releaseCache(spec *Spec) {
	for _, e := range w.loadedEntries(nil) {
		isOwn := e.specs[0].entryKey() == spec.entryKey()
		if isOwn && !e.isResident() || !isOwn && !w.isNeighbour(spec, e) {
			w.unload(e, "")
		}
	}
}

// attempt is a proposal that was made in a copy of the reconciler.
type attempt struct {
	*Proposal                 // nil: the current plan is a refusal of the same inputs
	state         *reconciler // with the unloaded entries restored
	shrinksOthers bool        // other deployments lose pipelines
	keepsDevices  bool        // a changed deployment keeps the devices that have its weights
}

func (a attempt) fits() bool { return a.Proposal != nil && a.Err == nil }

// tryPlacement places a deployment as if the entries were unloaded. It changes no plan.
func (w *reconciler) tryPlacement(spec *Spec, now *Plan, unloaded []*entry) attempt {
	trial := w.withoutEntries(unloaded)
	trial.trialsLeft = 0 // no search for the memory that would suffice
	p := trial.propose(spec, now)
	for _, e := range unloaded {
		trial.restoreEntry(e)
	}
	kept := planToKeep(spec, now)
	return attempt{p, trial, !maps.Equal(trial.next, w.next), p != nil && kept != nil && hasSameDevices(kept, &p.Plan)}
}

// tryToMatch is try, aiming at a plan that is as good as the best one. Placement may prefer
// streaming on an occupied GPU to a free one if compute hides the transfers. A second search
// therefore forbids offloading.
func (w *reconciler) tryToMatch(spec *Spec, now *Plan, unloaded []*entry, best attempt) attempt {
	a := w.tryPlacement(spec, now, unloaded)
	if !a.fits() || offloadedBytes(&a.Plan) == 0 || offloadedBytes(&best.Plan) > 0 {
		return a
	}
	strict := *spec
	strict.Fit = string(placement.FitStrict)
	resident := w.tryPlacement(&strict, now, unloaded)
	if !resident.isAsGoodAs(best, minReplanGain) {
		return a
	}
	resident.Plan.Fit = a.Plan.Fit
	return resident
}

// lossesOf returns what the loss of each node would mean for a plan.
func (w *reconciler) lossesOf(spec *Spec, p *Plan) []Loss {
	out := draftPlan(spec, p.Barred)
	in, err := w.newInputs(&out, spec, p.Barred)
	if err != nil || len(p.assignments()) > len(p.Stages) { // a partition cannot describe stages with members
		return p.IfLost
	}
	in.part = nil // after a loss, the workflow is placed again
	in.partition, in.stored, in.alternates = in.table.forecastPartition(p.Stages), p.Stages[0].Stored, p.ByTurns
	if _, _, err := w.placeWithinMemory(&out, in); err != nil {
		return p.IfLost
	}
	return out.IfLost
}

// isAsGoodAs reports whether an attempt is an acceptable substitute for the best one. It must offload no
// more, have the same numerics and be slower by at most the margin. It may change its devices, shrink other
// deployments or download weights only if the best one does.
func (a attempt) isAsGoodAs(best attempt, margin float64) bool {
	if !a.fits() || a.state.needsDownload(&a.Plan) && !a.state.needsDownload(&best.Plan) {
		return false
	}
	return (!a.shrinksOthers || best.shrinksOthers) && (a.keepsDevices || !best.keepsDevices) && a.Plan.Numerics == best.Plan.Numerics &&
		offloadedBytes(&a.Plan) <= offloadedBytes(&best.Plan) && a.Plan.imageSeconds() <= best.Plan.imageSeconds()*(1+margin)
}

// offloadedBytes returns the weights that a plan transfers to its devices in every forward.
func offloadedBytes(p *Plan) (n uint64) {
	for _, s := range p.assignments() {
		for _, t := range s.Tiers {
			if t.Kind != placement.TierDevice {
				n += t.Bytes
			}
		}
	}
	return n
}

// isPlaceable reports whether a deployment without stages would be placed without waiting.
func (w *reconciler) isPlaceable(spec *Spec) bool {
	trial := w.withoutEntries(nil)
	trial.awaited = maps.Clone(w.awaited)
	p := trial.proposeEvicting(spec, w.plan(spec.Name))
	return p != nil && p.Err == nil
}

// proposeEvicting is propose with the model cache. It evicts idle entries rather than accept a
// slower plan, and has the deployment wait if the memory belongs to busy ones. It evicts nothing
// for a deployment that waits or fits nowhere.
func (w *reconciler) proposeEvicting(spec *Spec, now *Plan) *Proposal {
	running := w.isRunning(spec, now)
	if first := w.partnerPlan(spec); spec.Name == spec.Pair && first.isWaiting() && !running {
		return w.waitingProposal(spec, now, first.Eviction)
	}
	if wait := w.otherFormWait(spec); wait != nil && !running {
		return w.waitingProposal(spec, now, wait)
	}
	if now != nil && now.Eviction != nil && now.isForSpec(spec) {
		w.why[spec.Name] = cause{class: event.CauseRequested, text: "a request needs it"}
	}
	if refusal := w.refuseForSharedRAM(spec, now); refusal != nil {
		return refusal
	}
	others := w.loadedEntries(spec)
	if len(others) == 0 && len(w.awaited) == 0 {
		return w.explainMemoryUse(spec, w.propose(spec, now))
	}
	best := w.tryPlacement(spec, now, others)
	switch {
	case best.Proposal == nil:
		return nil
	case best.Err != nil:
		empty := w.withoutEntries(others)
		p := empty.explainMemoryUse(spec, empty.propose(spec, now))
		w.trialsLeft = empty.trialsLeft
		return p
	}
	chosen := w.leastEvicting(spec, now, others, best)
	// A failover evicts too, so losses are forecast with an empty cache.
	if slices.Equal(chosen.Plan.nodes(), best.Plan.nodes()) {
		chosen.Plan.IfLost = best.Plan.IfLost
	} else {
		chosen.Plan.IfLost = w.withoutEntries(others).lossesOf(spec, &chosen.Plan)
	}
	next, why := w.next, w.why
	w.next, w.why = chosen.state.next, chosen.state.why
	w.next[spec.Name] = &chosen.Plan
	own := w.entryOf(spec)
	if wait := w.evictForPlan(own, running); wait != nil {
		w.next, w.why = next, why
		return w.waitingProposal(spec, now, wait)
	}
	w.addRAMCopy(own, spec, &chosen.Plan)
	return chosen.Proposal
}

func (w *reconciler) waitingProposal(spec *Spec, now *Plan, wait *Eviction) *Proposal {
	p := w.evictedPlan(spec, &Eviction{Reason: wait.Reason, Waiting: true, BlockedBy: wait.BlockedBy})
	if inRAM := now.evictedToRAM(); inRAM != nil {
		p.Eviction.InRAM = new(*inRAM) // effects must not point into the snapshot
	}
	p.Barred = w.excludedNodes(spec, now)
	w.why[spec.Name] = cause{class: event.CauseWaiting, text: wait.Reason}
	return &Proposal{Plan: p, Err: errWaiting}
}

// leastEvicting returns a plan that is as good as the best one and needs the memory of the fewest
// least recently used entries. A running deployment takes a slower plan rather than wait for
// busy entries, and a new one takes a plan that is nearly as fast.
func (w *reconciler) leastEvicting(spec *Spec, now *Plan, others []*entry, best attempt) attempt {
	var idle, unloaded []*entry // idle: resident, least recently used first
	for _, e := range slices.Backward(others) {
		if !e.isResident() {
			unloaded = append(unloaded, e)
		} else if !e.isBusy() {
			idle = append(idle, e)
		}
	}
	if len(idle)+len(unloaded) < len(others) {
		beside := w.tryToMatch(spec, now, slices.Concat(unloaded, idle), best)
		if !beside.isAsGoodAs(best, minReplanGain) && (!beside.fits() || !w.isRunning(spec, now)) {
			return best
		}
		best = beside
	}
	for _, e := range idle {
		if a := w.tryToMatch(spec, now, unloaded, best); a.isAsGoodAs(best, sameSpeedMargin) {
			return a
		}
		unloaded = append(unloaded, e)
	}
	return best
}

// evictForPlan evicts the idle entries that the target's pending plans leave no memory for. It
// unloads all and restores as many as fit, most recently used first, so no eviction is needless.
// The target's idle duplicates on the same devices are never restored.
// If the target must wait, it evicts nothing and returns why. A target that is not running also
// waits behind earlier requests for the same devices, which later ones could otherwise starve.
func (w *reconciler) evictForPlan(target *entry, running bool) *Eviction {
	spec := target.specs[0]
	others := w.loadedEntries(spec)
	reason := label(spec) + " needed its memory"
	var restorable, evicted, busy []*entry
	for _, e := range others {
		if w.isReplacedBy(e, spec) {
			w.discardFor(e, spec.Name)
			continue
		}
		w.unload(e, reason)
		restorable = append(restorable, e)
	}
	for _, e := range restorable {
		if e.isResident() {
			if w.restoreEntry(e); !w.overcommits(e, target) {
				continue
			}
			w.unload(e, reason)
		}
		if evicted = append(evicted, e); e.isBusy() {
			busy = append(busy, e)
		}
	}
	wait := w.enqueue(target, busy, running)
	if wait == nil {
		w.keepInRAM(evicted, reason)
		if more := w.withIdleNeighbours(restorable, evicted, w.workflowOf(spec)); len(more) > len(evicted) {
			w.keepInRAM(more, reason)
		}
		return nil
	}
	for _, e := range others {
		w.restoreEntry(e)
	}
	return wait
}

// enqueue returns why the target must wait, or nil. It records the devices that it waits for.
func (w *reconciler) enqueue(target *entry, busy []*entry, running bool) *Eviction {
	spec := target.specs[0]
	var devices [][2]string
	var ahead *Spec
	for _, own := range target.specs {
		if p := w.plan(own.Name); p.hasStages() {
			for _, s := range p.assignments() {
				for _, d := range s.devices() {
					devices = append(devices, [2]string{s.Node, d})
				}
			}
		}
	}
	for _, d := range devices {
		if s := w.awaited[d]; s != nil && s != spec && ahead == nil && !running {
			ahead = s
		}
	}
	if len(busy) == 0 && ahead == nil {
		return nil
	}
	for _, d := range devices {
		if w.awaited[d] == nil {
			w.awaited[d] = spec
		}
	}
	if len(busy) == 0 {
		return &Eviction{Waiting: true, Reason: label(ahead) + " asked for the same memory first"}
	}
	wait := &Eviction{Waiting: true}
	var texts []string
	slices.SortFunc(busy, func(a, b *entry) int { return strings.Compare(a.name(), b.name()) })
	for _, e := range busy {
		wait.BlockedBy = append(wait.BlockedBy, e.name())
		texts = append(texts, fmt.Sprintf("deployment %s is in use by %s", e.name(), describeClients(e.use().Clients)))
	}
	wait.Reason = strings.Join(texts, ", and ")
	return wait
}

func describeClients(names []string) string {
	out := make([]string, len(names))
	for i, name := range names {
		if out[i] = "client " + name; name == "" {
			out[i] = "an operator"
		}
	}
	return strings.Join(out, " and ")
}

// keepInRAM evicts the entries, and keeps as many of their weights as fit on their GPUs and in RAM. Earlier
// entries have priority.
func (w *reconciler) keepInRAM(entries []*entry, reason string) {
	for _, e := range entries {
		w.unload(e, reason)
	}
	w.evictPartly(slices.DeleteFunc(slices.Clone(entries), func(e *entry) bool { return !w.evictsPartly(e) }), reason)
	for _, e := range entries {
		switch {
		case !w.canEvictToRAM(e) || w.evictsPartly(e):
			continue
		case e.isResident():
			w.evictToRAM(e, reason)
		default:
			w.restoreEntry(e)
		}
		if w.overcommits(e, e) {
			w.unload(e, reason+", and RAM is full")
		}
	}
}

// addRAMCopy has a cache entry keep a copy of its weights in RAM if other entries were evicted to
// RAM and there is memory left. Switching back to one of those then needs one transfer, not two.
func (w *reconciler) addRAMCopy(own *entry, spec *Spec, p *Plan) {
	if spec.Cache == nil || !w.supportsRAMCopy(p) || !slices.ContainsFunc(w.loadedEntries(spec), (*entry).isInRAM) {
		return
	}
	set := func(to bool) {
		for i := range p.Stages {
			p.Stages[i].RAMCopy = to
		}
	}
	if set(true); w.overcommits(own, own) || w.exceedsRAMShare(spec, p) {
		set(false)
	}
}

// overcommits reports whether the pending plans of all deployments together exceed a device or
// a node's RAM that both entries use.
func (w *reconciler) overcommits(e, target *entry) bool {
	everything, own, wanted := w.plansOf(w.allSpecs()), w.plansOf(e.specs), w.plansOf(target.specs)
	for i := range w.nodes {
		n := &w.nodes[i]
		if !slices.ContainsFunc(own, func(p *Plan) bool { return p.occupiesNode(n.ID) }) {
			continue
		}
		a, b, all := w.usedByPlans(n.ID, own...), w.usedByPlans(n.ID, wanted...), w.usedByPlans(n.ID, everything...)
		if a.host > 0 && b.host > 0 && all.host > n.hostMemory() || a.lent > 0 && b.lent > 0 && all.lent > n.Donate {
			return true
		}
		for k := range n.Devices {
			d := &n.Devices[k]
			if a.devices[d.Name] > 0 && b.devices[d.Name] > 0 && all.devices[d.Name] > saturatingSub(n.memory(d), target.specs[0].Reserve) {
				return true
			}
		}
	}
	return false
}

// plansOf returns the pending plans of deployments, with those that are loaded beside them.
func (w *reconciler) plansOf(specs []*Spec) (plans []*Plan) {
	for _, s := range specs {
		if p := w.plan(s.Name); p != nil {
			plans = append(plans, p)
		}
		if p := w.loadingBeside[s.Name]; p != nil && w.next[s.Name] == nil {
			plans = append(plans, p)
		}
	}
	return plans
}

func (w *reconciler) allSpecs() []*Spec {
	specs := make([]*Spec, len(w.specs))
	for i := range w.specs {
		specs[i] = &w.specs[i]
	}
	return specs
}

// explainMemoryUse adds to an out-of-memory refusal the names of the deployments that hold memory. p may be nil.
func (w *reconciler) explainMemoryUse(spec *Spec, p *Proposal) *Proposal {
	if p == nil {
		return nil
	}
	short, _ := errors.AsType[*placement.InfeasibleError](p.Err)
	holders := w.otherDeployments(spec)
	if short == nil || len(short.Offers) == 0 || len(holders) == 0 {
		return p
	}
	p.Err = fmt.Errorf("%w; memory is in use by %s: `distorch undeploy NAME` frees it", p.Err, strings.Join(holders, ", "))
	p.Plan.Infeasible = p.Err.Error()
	return p
}
