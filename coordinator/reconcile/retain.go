// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/internal/event"
)

// Partial eviction. An evicted entry releases its working memory, and retains as many weights on its GPUs as
// the loaded plans leave memory for. It needs RAM only for the other weights. Its agent drops the weights
// that fit in neither place.

// evictsPartly reports whether a loaded entry can be evicted to RAM in part, which needs all its devices.
func (w *reconciler) evictsPartly(e *entry) bool {
	lacksDevice := func(s Stage) bool {
		n := w.node[s.Node]
		return n == nil || n.device(s.Device) == nil
	}
	for i := range e.plans {
		if p := e.loadedPlan(i); !p.hasStages() || slices.ContainsFunc(p.Stages, lacksDevice) {
			return false
		}
	}
	return w.canEvictToRAM(e)
}

// ramCopyBytes returns the RAM that the stage may use for copies of its weights.
func (s *Stage) ramCopyBytes() uint64 { return saturatingSub(s.Forecast.RAMCopyBytes, s.Uncopied) }

// blockAllowance returns an estimate of the stage's largest block, because agents evict whole blocks.
func (s *Stage) blockAllowance() uint64 {
	return s.Forecast.RAMCopyBytes / uint64(min(max(s.Blocks/2, 1), 16))
}

// neededRAM returns the RAM for the weights that an evicted stage does not retain.
func (s *Stage) neededRAM() uint64 {
	all := s.Forecast.RAMCopyBytes
	if s.Retained >= all {
		return 0
	}
	return min(all-s.Retained+s.blockAllowance(), all)
}

// weightsOnGPU returns the bytes of weights that stage k of the entry's model i had on its GPU when the
// entry was made. Of a pair that takes turns, the first model has the GPU between runs.
func (e *entry) weightsOnGPU(i, k int) uint64 {
	switch p := e.loadedPlan(i); {
	case !e.plans[i].hasStages():
		return p.Stages[k].Retained
	case p.Deployment == p.Pair && slices.ContainsFunc(e.plans, func(q *Plan) bool { return q.beforeEviction().ByTurns }):
		return 0
	default:
		return p.Stages[k].Forecast.RAMCopyBytes
	}
}

// pendingStages returns the stages, loaded or evicted, of the plans that the entry has got since it was made.
func (w *reconciler) pendingStages(e *entry) (stages []*Stage) {
	for i, spec := range e.specs {
		p := w.plan(spec.Name)
		if p == e.plans[i] {
			continue
		}
		p = p.beforeEviction()
		for k := range p.Stages {
			stages = append(stages, &p.Stages[k])
		}
	}
	return stages
}

// evictPartly divides the free memory among tentatively unloaded entries. Earlier entries have priority, and
// an entry that gets no memory stays unloaded. Entries with weights on a GPU get the RAM for their buffers
// before any entry gets RAM for copies, because they would otherwise lose these weights too.
func (w *reconciler) evictPartly(entries []*entry, reason string) {
	keepOrUnload := func(e *entry) bool {
		keepsBlock := func(s *Stage) bool { return max(s.Retained, s.ramCopyBytes()) >= s.blockAllowance() }
		if w.overcommits(e, e) || !slices.ContainsFunc(w.pendingStages(e), keepsBlock) {
			w.unload(e, reason+", and RAM is full")
			return false
		}
		return true
	}
	retains := map[*entry]bool{}
	for _, e := range entries {
		w.retainWeights(e, reason)
		retains[e] = keepOrUnload(e)
	}
	var kept []*entry
	for _, e := range entries {
		if !retains[e] {
			w.retainWeights(e, reason)
		}
		if w.growRAMCopies(e, (*Stage).neededRAM); keepOrUnload(e) {
			kept = append(kept, e)
		}
	}
	for _, e := range kept { // spare RAM lets agents keep older copies, and evict more for another program
		if w.growRAMCopies(e, (*Stage).wholeCopy); w.isEvictedAsBefore(e) {
			w.restoreEntry(e)
		}
	}
}

// retainWeights gives a tentatively unloaded entry evicted plans with the spare memory of their GPUs, and
// without copies in RAM.
func (w *reconciler) retainWeights(e *entry, reason string) {
	for i, spec := range e.specs {
		eviction := Eviction{Reason: reason}
		if e.plans[i].isWaiting() {
			eviction = *e.plans[i].Eviction
		}
		kept := *e.loadedPlan(i) // effects must not point into the snapshot
		kept.Stages, eviction.InRAM = slices.Clone(kept.Stages), &kept
		for k := range kept.Stages {
			s := &kept.Stages[k]
			s.Retained, s.Uncopied = 0, s.Forecast.RAMCopyBytes
		}
		w.setPlan(w.evictedPlan(spec, &eviction), cause{class: event.CauseEvicted, text: reason})
		for k := range kept.Stages {
			s := &kept.Stages[k]
			n := min(e.weightsOnGPU(i, k), w.spareGPUMemory(s))
			if holdsBlock := n >= s.wholeCopy()/uint64(max(s.Blocks, 1)); holdsBlock && !e.use().Free {
				s.Retained = n
			}
		}
	}
}

// growRAMCopies gives each pending stage of an entry the RAM that it wants, as far as RAM is free.
func (w *reconciler) growRAMCopies(e *entry, wanted func(*Stage) uint64) {
	for _, s := range w.pendingStages(e) {
		n := w.node[s.Node]
		free := saturatingSub(n.hostMemory(), w.usedByPlans(n.ID, w.plansOf(w.allSpecs())...).host)
		s.Uncopied -= min(saturatingSub(wanted(s), s.ramCopyBytes()), free)
	}
}

// dropRAMCopies takes the optional copies in RAM from the pending stages of an entry.
func (w *reconciler) dropRAMCopies(e *entry) {
	for _, s := range w.pendingStages(e) {
		if !s.Aside {
			s.Uncopied = s.wholeCopy()
		}
	}
}

// wholeCopy returns the RAM for all of a stage's weights on its GPU.
func (s *Stage) wholeCopy() uint64 { return s.Forecast.RAMCopyBytes }

// spareGPUMemory returns the memory of a stage's GPU that no loaded plan, step cache, reserve or retained
// weight takes.
func (w *reconciler) spareGPUMemory(of *Stage) uint64 {
	n, plans := w.node[of.Node], w.plansOf(w.allSpecs())
	taken, reserve := w.usedByPlans(n.ID, plans...).devices[of.Device], uint64(0)
	for i := range w.specs {
		p := w.plan(w.specs[i].Name)
		if p == nil {
			continue
		}
		for _, s := range p.beforeEviction().assignments() {
			switch {
			case s.Node != of.Node || s.Device != of.Device:
			case p.hasStages():
				taken, reserve = taken+s.Forecast.KeptBytes, max(reserve, w.specs[i].Reserve)
			default:
				taken += s.Retained
			}
		}
	}
	return saturatingSub(n.memory(n.device(of.Device)), taken, reserve)
}

// isEvictedAsBefore reports whether an entry was evicted already, with the limits of its pending plans.
func (w *reconciler) isEvictedAsBefore(e *entry) bool {
	isSame := func(a, b Stage) bool { return a.Retained == b.Retained && a.Uncopied == b.Uncopied }
	for i, spec := range e.specs {
		if before := e.plans[i].evictedToRAM(); before == nil || !slices.EqualFunc(before.Stages, w.plan(spec.Name).evictedToRAM().Stages, isSame) {
			return false
		}
	}
	return true
}

// retainsWeights reports whether an evicted model of the entry has weights on a GPU.
func (e *entry) retainsWeights() bool {
	return slices.ContainsFunc(e.plans, func(p *Plan) bool {
		return p.evictedToRAM() != nil && slices.ContainsFunc(p.evictedToRAM().Stages, func(s Stage) bool { return s.Retained > 0 })
	})
}

// withIdleNeighbours returns the evicted entries together with the idle ones on the GPUs that lose weights
// in this step, in the order of all. Releasing their working memory transfers nothing, and lets more weights
// stay. That does not hold for the weights of a model outside the current workflow, if RAM takes them: the
// workflow's parts would evict each other in every prompt. current may be nil.
func (w *reconciler) withIdleNeighbours(all, evicted []*entry, current []*Spec) []*entry {
	short := map[[2]string]bool{} // by node and device
	for _, e := range evicted {
		if !w.evictsPartly(e) {
			continue
		}
		isEarlier := current != nil && !slices.Contains(current, e.specs[0])
		for i, spec := range e.specs {
			now := w.plan(spec.Name).evictedToRAM()
			for k, s := range e.loadedPlan(i).Stages {
				if isEarlier && now != nil && now.Stages[k].ramCopyBytes() >= now.Stages[k].neededRAM() {
					continue
				}
				if had := e.weightsOnGPU(i, k); now == nil && had > 0 || now != nil && now.Stages[k].Retained < had {
					short[[2]string{s.Node, s.Device}] = true
				}
			}
		}
	}
	isOnShortGPU := func(p *Plan) bool {
		return p.hasStages() && slices.ContainsFunc(p.Stages, func(s Stage) bool { return short[[2]string{s.Node, s.Device}] })
	}
	return slices.DeleteFunc(slices.Clone(all), func(e *entry) bool {
		isNeighbour := !e.isBusy() && slices.ContainsFunc(e.plans, isOnShortGPU) && w.evictsPartly(e)
		return !isNeighbour && !slices.Contains(evicted, e)
	})
}
