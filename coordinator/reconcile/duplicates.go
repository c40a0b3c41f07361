// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/internal/event"
)

// A client has one deployment of a file for each choice of GPUs, such as one for the whole cluster and one for a
// single GPU. These are duplicates. They stay loaded together on different devices. On a common device, the claimed
// one replaces the idle one, whose weights would otherwise stay there or move to RAM.

// isDuplicate reports whether an entry belongs to the client of a spec, and has its weights under other excludes.
func (e *entry) isDuplicate(spec *Spec) bool {
	if spec.Cache == nil || spec.Cache.Owner == "" || spec.Cache.Owner != e.use().Owner {
		return false
	}
	return slices.ContainsFunc(e.specs, func(s *Spec) bool {
		return s.Model == spec.Model && s.role() == spec.role() && !slices.Equal(s.Excludes, spec.Excludes)
	})
}

// sharesDevice reports whether a plan uses a device for which the entry has weights, on that device or in RAM.
func (e *entry) sharesDevice(p *Plan) bool {
	for _, own := range e.plans {
		if own == nil {
			continue
		}
		for _, s := range own.beforeEviction().withReplicas(own.Replicas...).assignments() {
			if slices.ContainsFunc(s.devices(), func(device string) bool { return p.usesDevice(s.Node, device) }) {
				return true
			}
		}
	}
	return false
}

// isReplacedBy reports whether an entry is an idle duplicate on a device of a deployment's pending or stored plan.
func (w *reconciler) isReplacedBy(e *entry, spec *Spec) bool {
	p := w.plan(spec.Name)
	return e.use().ClaimedAt == 0 && p.hasStages() && e.isDuplicate(spec) && e.sharesDevice(p)
}

// claimedDuplicate returns the name of a claimed duplicate that replaces an idle entry, or "".
func (w *reconciler) claimedDuplicate(e *entry) string {
	for i := range w.specs {
		s := &w.specs[i]
		if e.isDuplicate(s) && s.Cache.ClaimedAt != 0 && (w.isReplacedBy(e, s) || w.wantsReplicaBeside(e, s)) {
			return s.Name
		}
	}
	return ""
}

// wantsReplicaBeside reports whether a deployment has a replica on a device of an entry, or would get one without it.
func (w *reconciler) wantsReplicaBeside(e *entry, spec *Spec) bool {
	if w.next[spec.Name] != nil || !w.stored[spec.Name].hasStages() {
		return false
	}
	trial := w.withoutEntries([]*entry{e}).newReplicaSet()
	trial.grow(spec)
	return e.sharesDevice(trial.plan(spec.Name))
}

// discardFor unloads an entry because the named deployment loads the same weights.
func (w *reconciler) discardFor(e *entry, deployment string) {
	w.discard(e, cause{class: event.CauseChanged, text: "deployment " + deployment + " loads the same weights"})
}
