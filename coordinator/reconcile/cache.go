// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// CacheUse describes how clients use a cache entry. A cache entry is a deployment that a client created,
// which is loaded on demand and evicted when idle. Both models of a pair have the same CacheUse. Times are
// revisions of the store.
type CacheUse struct {
	ClaimedAt int64    // when runs began to use it or wait for it; 0: it is idle
	LastUsed  int64    // orders entries for eviction
	Clients   []string // the clients that claim it; an empty name is an operator
	// Free asks for its eviction from the GPUs as soon as it is idle, Unload also from RAM.
	Free, Unload bool
	IsExpired    bool   // Free is set because it has been idle for too long
	IsRecent     bool   // it is claimed, or has been idle no longer than between two prompts of a queue
	Demand       Demand // zero while it is idle

	Owner string // the client that created it
	// UnloadFrom asks for Unload only on these devices. Free and Unload are not set for it.
	UnloadFrom devicename.List
}

// freeReason returns why Free is set.
func (u *CacheUse) freeReason() string {
	if u.IsExpired {
		return "it was not used within coordinator.idle_model_timeout"
	}
	return "a client asked to free memory"
}

// Eviction explains a plan without stages: the deployment was evicted from the GPUs, or it
// waits for memory that runs of other deployments use.
type Eviction struct {
	Reason    string
	InRAM     *Plan    // the plan whose stages the agents keep in RAM; nil: unloaded
	Waiting   bool     // it is placed as soon as the memory is free
	BlockedBy []string // cache entries whose runs it waits for
}

// equal reports whether two evictions are equivalent. Either may be nil.
func (e *Eviction) equal(o *Eviction) bool {
	if e == nil || o == nil {
		return e == o
	}
	return e.Reason == o.Reason && e.Waiting == o.Waiting && (e.InRAM == nil) == (o.InRAM == nil) && slices.Equal(e.BlockedBy, o.BlockedBy)
}

// evictedToRAM returns the plan whose stages are kept in RAM, or nil. p may be nil.
func (p *Plan) evictedToRAM() *Plan {
	if p == nil || p.Eviction == nil {
		return nil
	}
	return p.Eviction.InRAM
}

// beforeEviction returns the plan whose stages are kept in RAM if there is one, and otherwise p, which may be nil.
func (p *Plan) beforeEviction() *Plan { return cmp.Or(p.evictedToRAM(), p) }

func (p *Plan) hasStages() bool { return p != nil && len(p.Stages) > 0 }

func (p *Plan) isWaiting() bool { return p != nil && p.Eviction != nil && p.Eviction.Waiting }

// entryKey identifies the spec's cache entry. It is the same for both models of a pair.
func (s *Spec) entryKey() string { return cmp.Or(s.Pair, s.Name) }

// entry is the unit of eviction: one deployment, or both of a pair. It records their plans
// as they were when it was made, so that a tentative eviction can be undone.
type entry struct {
	specs   []*Spec // the first model of a pair comes first
	plans   []*Plan // by spec; nil: none
	pending []*Plan // by spec, from reconciler.next
	causes  []cause // by spec, from reconciler.why
}

func (e *entry) name() string   { return e.specs[0].Name }
func (e *entry) use() *CacheUse { return e.specs[0].Cache }

// isResident reports whether the entry has stages on devices.
func (e *entry) isResident() bool { return slices.ContainsFunc(e.plans, (*Plan).hasStages) }

// isInRAM reports whether a model of the entry was evicted to RAM.
func (e *entry) isInRAM() bool {
	return slices.ContainsFunc(e.plans, func(p *Plan) bool { return p.evictedToRAM() != nil })
}

// loadedPlan returns the plan whose stages model i has on devices or in RAM. The plans of a pair
// are written one by one, so a snapshot may show one model in each place.
func (e *entry) loadedPlan(i int) *Plan { return e.plans[i].beforeEviction() }

// hasChanged reports whether a spec of a loaded entry is of a later generation than its stages.
func (e *entry) hasChanged() bool {
	for i, spec := range e.specs {
		if !e.loadedPlan(i).isForSpec(spec) {
			return true
		}
	}
	return false
}

// isBusy reports whether runs use the entry, so that it must not be evicted.
func (e *entry) isBusy() bool { return e.use().ClaimedAt != 0 && e.isResident() }

// entryOf returns the entry that a spec belongs to.
func (w *reconciler) entryOf(spec *Spec) *entry {
	e := &entry{}
	for i := range w.specs {
		if s := &w.specs[i]; s.entryKey() == spec.entryKey() {
			e.specs, e.plans = append(e.specs, s), append(e.plans, w.plan(s.Name))
			e.pending, e.causes = append(e.pending, w.next[s.Name]), append(e.causes, w.why[s.Name])
		}
	}
	return e
}

// loadedEntries returns the cache entries that hold memory, except that of spec and its neighbours. spec may be
// nil. Claimed entries come first, then the most recently used.
func (w *reconciler) loadedEntries(spec *Spec) (out []*entry) {
	seen := map[string]bool{}
	if spec != nil {
		seen[spec.entryKey()] = true
	}
	for i := range w.specs {
		s := &w.specs[i]
		if p := w.plan(s.Name); s.Cache == nil || seen[s.entryKey()] || !p.hasStages() && p.evictedToRAM() == nil {
			continue
		}
		seen[s.entryKey()] = true
		if e := w.entryOf(s); spec == nil || !w.isNeighbour(spec, e) {
			out = append(out, e)
		}
	}
	slices.SortStableFunc(out, func(a, b *entry) int {
		x, y := a.use(), b.use()
		return cmp.Or(cmp.Compare(min(y.ClaimedAt, 1), min(x.ClaimedAt, 1)), cmp.Compare(y.LastUsed, x.LastUsed))
	})
	return out
}

// withoutIdle returns a copy of the reconciler without the cache entries that a deployment may evict.
func (w *reconciler) withoutIdle(spec *Spec) *reconciler {
	return w.withoutEntries(slices.DeleteFunc(w.loadedEntries(spec), (*entry).isBusy))
}

// restoreEntry undoes all changes to the entry's plans since entryOf.
func (w *reconciler) restoreEntry(e *entry) {
	for i, s := range e.specs {
		if w.next[s.Name], w.why[s.Name] = e.pending[i], e.causes[i]; e.pending[i] == nil {
			delete(w.next, s.Name)
		}
	}
}

// setPlan makes p the deployment's next plan.
func (w *reconciler) setPlan(p Plan, why cause) {
	p.Epoch = 1
	if old := w.stored[p.Deployment]; old != nil {
		p.Epoch = old.Epoch + 1
	}
	w.next[p.Deployment], w.why[p.Deployment] = &p, why
}

// evictedPlan returns a plan without stages.
func (w *reconciler) evictedPlan(spec *Spec, e *Eviction) Plan {
	p := draftPlan(spec, nil)
	if m := w.modelOf(spec); m != nil {
		p.ModelName = m.Name
	}
	p.Eviction, p.Kernels = e, w.fixedKernels(spec)
	return p
}

// unload evicts an entry from devices and RAM.
func (w *reconciler) unload(e *entry, reason string) {
	for _, s := range e.specs {
		w.setPlan(w.evictedPlan(s, &Eviction{Reason: reason}), cause{class: event.CauseUnloaded, text: reason})
	}
}

// discard unloads an entry whose stages are of no further use. Unlike an eviction, that is not for lack of memory.
func (w *reconciler) discard(e *entry, why cause) {
	for _, s := range e.specs {
		w.setPlan(w.evictedPlan(s, &Eviction{Reason: why.text}), cause{class: event.CauseUnloaded, text: why.text, trigger: why.class, node: why.node, device: why.device, stalled: why.stalled})
	}
}

// evictToRAM moves an entry from its GPUs to RAM, or leaves it there with another reason.
func (w *reconciler) evictToRAM(e *entry, reason string) {
	for i, s := range e.specs {
		kept := *e.loadedPlan(i) // effects must not point into the snapshot
		w.setPlan(w.evictedPlan(s, &Eviction{Reason: reason, InRAM: &kept}), cause{class: event.CauseEvicted, text: reason})
	}
}

// canEvictToRAM reports whether the agents have a resident entry loaded and can keep it in RAM.
func (w *reconciler) canEvictToRAM(e *entry) bool {
	for i, p := range e.plans {
		if p.evictedToRAM() != nil {
			continue
		}
		if !p.hasStages() || e.pending[i] != nil || !w.supportsRAMCopy(p) || w.staleReason(e.specs[i].asPlanned(p), p) != (cause{}) {
			return false
		}
	}
	return true
}

// supportsRAMCopy reports whether each stage of a plan is on one GPU with memory of its own,
// has no blocks on other GPUs or nodes, and has an agent that can evict it to RAM.
func (w *reconciler) supportsRAMCopy(p *Plan) bool {
	isDonated := func(t Tier) bool { return t.Kind == placement.TierDonor || t.Kind == placement.TierRemote }
	return !slices.ContainsFunc(p.Stages, func(s Stage) bool {
		n := w.node[s.Node]
		return n == nil || s.Forecast.RAMCopyBytes == 0 || len(s.Members)+len(s.Ranks) > 0 || slices.ContainsFunc(s.Tiers, isDonated)
	})
}

// reconcileOrder returns the specs in the order in which they get memory. Idle cache entries come first,
// because they only release memory. Operators' and running deployments follow, then requests in order of
// arrival. It starts a round of Step, and so clears the wait queue of the previous round.
func (w *reconciler) reconcileOrder() []*Spec {
	w.awaited = map[[2]string]*Spec{}
	rank := func(s *Spec) int64 {
		switch {
		case s.Cache != nil && s.Cache.ClaimedAt == 0:
			return -1
		case s.Cache == nil, w.isRunning(s, w.stored[s.Name]):
			return 0
		}
		return s.Cache.ClaimedAt
	}
	out := make([]*Spec, len(w.specs))
	for i := range w.specs {
		out[i] = &w.specs[i]
	}
	slices.SortStableFunc(out, func(a, b *Spec) int { return cmp.Compare(rank(a), rank(b)) })
	return out
}

// isRunning reports whether a deployment, or the other model of its pair, has stages loaded.
func (w *reconciler) isRunning(spec *Spec, now *Plan) bool {
	other := w.partnerPlan(spec)
	return loadedPlan(spec, now) != nil || other.hasStages() && w.isCurrent(other)
}

// isCurrent reports whether a plan belongs to the deployment that has its name now.
func (w *reconciler) isCurrent(p *Plan) bool {
	return slices.ContainsFunc(w.specs, func(s Spec) bool { return s.ID == p.DeploymentID })
}

// reconcileCached handles a cache entry that needs no new placement: an idle one, or one that
// returns from RAM. If handled is false, the deployment is placed like any other.
func (w *reconciler) reconcileCached(spec *Spec) (handled, changed bool) {
	if spec.Cache == nil {
		return false, false
	}
	e := w.entryOf(spec)
	switch {
	case spec.Cache.ClaimedAt == 0:
		return true, w.reconcileIdle(e)
	case e.isInRAM() && w.otherFormWait(spec) != nil:
		w.discard(e, cause{class: event.CauseChanged, text: "another deployment has loaded the same weights"})
		return false, true
	case w.shareGPU(spec):
		return true, true
	case e.isInRAM():
		return w.resume(e)
	}
	return false, false
}

// reconcileIdle evicts an idle entry if a client asked for that or its plan no longer works. An
// idle entry is never placed, so nothing is loaded at boot.
func (w *reconciler) reconcileIdle(e *entry) (changed bool) {
	if !e.isResident() && !e.isInRAM() {
		// A plan that was waiting or refused is outdated without a request.
		if changed = slices.ContainsFunc(e.plans, func(p *Plan) bool { return p != nil && (p.Eviction == nil || p.Eviction.Waiting) }); changed {
			w.discard(e, cause{class: event.CauseChanged, text: "no client asks for it"})
		}
		return changed
	}
	// An unreachable node keeps its memory, and may answer again before the next request.
	if why := w.unusableReason(e); why != (cause{}) && why.class != event.CauseUnreachable {
		w.discard(e, why)
		return true
	}
	if other := cmp.Or(w.otherFormClaimed(e), w.claimedDuplicate(e)); other != "" {
		w.discardFor(e, other)
		return true
	}
	if why := w.otherUseCause(e); why != (cause{}) {
		w.discard(e, why)
		return true
	}
	if w.mustReturnRAM(e) {
		w.unload(e, "other programs need its RAM")
		return true
	}
	if w.leaveDevices(e) {
		return true
	}
	reason := e.use().freeReason()
	if !e.use().Free {
		reason = "the other model of its pair was evicted"
	}
	switch leaves := e.isResident() && (e.use().Free || e.isInRAM()) || e.use().Free && e.retainsWeights(); {
	case e.use().Unload, leaves && !w.canEvictToRAM(e):
		w.unload(e, reason)
	case leaves:
		w.keepInRAM(slices.DeleteFunc(w.loadedEntries(nil), func(o *entry) bool { return o.isResident() && o.name() != e.name() }), reason)
	case slices.ContainsFunc(e.plans, (*Plan).isWaiting):
		w.evictToRAM(e, "no client asks for it")
	default:
		return false
	}
	return true
}

// unusableReason returns why the stages that an entry has on devices or in RAM cannot serve its next run, or
// the zero cause. A later generation of its spec is not a reason: a client writes it just before its claim,
// and the next plan takes the weights over.
func (w *reconciler) unusableReason(e *entry) cause {
	for i, spec := range e.specs {
		p := e.loadedPlan(i)
		if !p.hasStages() {
			return cause{class: event.CauseRoom, text: "only one model of the pair was loaded"}
		}
		if why := w.staleReason(spec.asPlanned(p), p); why != (cause{}) {
			return why
		}
		if why := w.graphRefusal(p); why != (cause{}) {
			return why
		}
		for _, id := range p.nodes() {
			if n := w.node[id]; n != nil && w.leaveReason(n) != "" {
				return cause{class: event.CauseDrained, text: w.leaveReason(n)}
			}
		}
	}
	return cause{}
}

// resume brings a claimed entry back from RAM with the stages that it had, or has it wait for
// them. If a new placement is better, it unloads the entry and reports it as not handled. An entry
// whose spec has changed is not handled either, and stays in RAM until its next plan takes over.
func (w *reconciler) resume(e *entry) (handled, changed bool) {
	first := e.specs[0]
	if w.unusableReason(e) != (cause{}) || w.isOutdated(e) {
		w.discard(e, cause{class: event.CauseChanged, text: "its plan is outdated"})
		return false, true
	}
	if e.hasChanged() {
		return false, false
	}
	w.setResumed(e)
	others := w.loadedEntries(first)
	for _, o := range others {
		w.unload(o, "")
	}
	if w.overcommits(e, e) {
		w.dropRAMCopies(e)
	}
	fits := !w.overcommits(e, e)
	for _, o := range others {
		w.restoreEntry(o)
	}
	if !fits {
		w.unload(e, "another deployment or program has taken its memory")
		return false, true
	}
	wait := w.evictForPlan(e, false)
	if wait == nil {
		w.growRAMCopies(e, (*Stage).wholeCopy)
		if w.exceedsRAMShare(first, w.plan(first.Name)) {
			w.dropRAMCopies(e)
		}
		return true, true
	}
	if w.unload(e, "other GPUs are free"); w.isPlaceable(first) {
		return false, true
	}
	w.restoreEntry(e)
	for i, s := range e.specs {
		waiting, kept := *wait, *e.loadedPlan(i)
		if waiting.InRAM = &kept; !waiting.equal(e.plans[i].Eviction) {
			w.setPlan(w.evictedPlan(s, &waiting), cause{class: event.CauseWaiting, text: wait.Reason})
			changed = true
		}
	}
	return true, changed
}

// setResumed gives an entry the plans that it had before it was evicted to RAM.
func (w *reconciler) setResumed(e *entry) {
	for _, evicted := range e.plans {
		if evicted.hasStages() {
			continue
		}
		p := *evicted.evictedToRAM()
		p.Resumes, p.Cause, p.Stages = p.Epoch, "", slices.Clone(p.Stages)
		for i := range p.Stages {
			s := &p.Stages[i]
			s.Uncopied = max(s.Uncopied, s.wholeCopy()-s.neededRAM()) // the entries that it evicts get RAM first
			if s.RAMCopy, s.Retained = true, 0; s.Aside {
				s.Uncopied = 0
			}
		}
		w.setPlan(p, cause{class: event.CauseRequested, text: "a request brings it back from RAM"})
	}
}

// isOutdated reports whether an entry in RAM should be placed again: one of its nodes is
// cordoned, its workflow needs it elsewhere, or a plan that is possible now is clearly faster, as
// after the return of a node.
func (w *reconciler) isOutdated(e *entry) bool {
	used, degraded, streams := map[string]bool{}, false, false
	for i := range e.plans {
		p := e.loadedPlan(i)
		if w.isMisplaced(e.specs[i], p) {
			return true
		}
		hasReturned := func(b Barred) bool {
			return !b.Failed && w.node[b.Node] != nil && !slices.Contains(w.localStartOf(e.specs[i]).copying, b.Node)
		}
		if len(e.plans) > 1 && slices.ContainsFunc(p.Barred, hasReturned) {
			return true // the comparison below covers only the first model of a pair
		}
		degraded, streams = degraded || len(p.Barred) > 0, streams || offloadedBytes(p) > 0
		for _, id := range p.nodes() {
			if used[id] = true; w.node[id].Cordoned || w.node[id].Pause != nil {
				return true
			}
		}
	}
	if len(used) == len(w.nodes) && !degraded && !streams {
		return false // saves a search on the way to a fast switch
	}
	spec, had := e.specs[0], e.loadedPlan(0)
	if !had.isForSpec(spec) {
		return false // keepLoadedStages compares its stages with the best ones
	}
	best := w.tryPlacement(spec, nil, append(w.loadedEntries(spec), e))
	if !best.fits() {
		return false
	}
	out := draftPlan(spec, nil)
	in, err := w.newInputs(&out, spec, nil)
	if err != nil {
		return true
	}
	margin := minReplanGain
	if degraded {
		margin = sameSpeedMargin
	}
	// The stored forecast may be based on other rates than the new one.
	empty := w.withoutEntries(append(w.loadedEntries(spec), e))
	return best.Plan.Forecast.Step*(1+margin) < empty.currentStepSeconds(&out, in, had)
}
