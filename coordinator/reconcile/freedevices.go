// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/placement"
)

// isOn reports whether an assignment computes on one of the devices, or keeps blocks there.
func (s *Stage) isOn(devices devicename.List) bool {
	isListed := func(device string) bool { return devices.Covers(s.Node, s.Name, device) }
	isDonor := func(t Tier) bool { return t.Kind == placement.TierDonor && isListed(t.Device) }
	return slices.ContainsFunc(s.devices(), isListed) || slices.ContainsFunc(s.Tiers, isDonor)
}

// pinsWeightsInRAM reports whether a stage has weights in RAM that only unloading it releases.
func (s *Stage) pinsWeightsInRAM() bool {
	return s.Aside || slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Kind == placement.TierRAM })
}

// holdingAssignments returns the assignments of a plan and of its replicas that hold memory of their devices. With
// includeRAM, it also returns the evicted ones that have weights in RAM.
func (p *Plan) holdingAssignments(includeRAM bool) []Stage {
	holding := p.withReplicas(p.Replicas...).assignments()
	if evicted := p.evictedToRAM(); evicted != nil {
		for _, s := range evicted.Stages {
			if s.Retained > 0 || includeRAM && (s.ramCopyBytes() > 0 || s.pinsWeightsInRAM()) {
				holding = append(holding, s)
			}
		}
	}
	return holding
}

// HoldsMemoryOf reports whether a plan or one of its replicas holds memory of one of the devices. With includeRAM,
// the weights that were evicted from these devices to RAM count too.
func (p *Plan) HoldsMemoryOf(devices devicename.List, includeRAM bool) bool {
	return slices.ContainsFunc(p.holdingAssignments(includeRAM), func(s Stage) bool { return s.isOn(devices) })
}

// IsReportedAs reports whether a plan has a stage that a node reports under a name. A node reports its stages for as
// long as they hold memory of a device.
func (p *Plan) IsReportedAs(name, node string) bool {
	return slices.ContainsFunc(p.holdingAssignments(false), func(s Stage) bool {
		return s.Node == node && cmp.Or(s.ReportedAs, p.Deployment) == name
	})
}

// leaveDevices unloads the weights that an idle entry has for CacheUse.UnloadFrom, and reports whether it changed a
// plan. The weights on its other devices stay through a partial eviction, so that those nodes read no file for the
// next run. If that is not possible, the whole entry is unloaded. yieldReason removes the replicas on these devices.
func (w *reconciler) leaveDevices(e *entry) (changed bool) {
	devices := e.use().UnloadFrom
	if len(devices) == 0 {
		return false
	}
	isLeaving := func(s Stage) bool { return s.isOn(devices) }
	var all, own []Stage // The second lacks the replicas.
	for _, p := range e.plans {
		if p != nil {
			all = append(all, p.holdingAssignments(true)...)
			withoutReplicas := *p
			withoutReplicas.Replicas = nil
			own = append(own, withoutReplicas.holdingAssignments(true)...)
		}
	}
	keepsWeights := slices.ContainsFunc(all, func(s Stage) bool { return !isLeaving(s) })
	if !slices.ContainsFunc(all, isLeaving) || keepsWeights && !slices.ContainsFunc(own, isLeaving) {
		return false
	}
	reason := e.use().freeReason()
	mustUnloadAll := func(s Stage) bool {
		// A node has one report for its stages, so a stage that stays would hide when the other has left.
		staysBeside := func(other Stage) bool { return other.Node == s.Node && !isLeaving(other) }
		return isLeaving(s) && (s.pinsWeightsInRAM() || slices.ContainsFunc(own, staysBeside))
	}
	if w.unload(e, reason); !keepsWeights || !w.evictsPartly(e) || slices.ContainsFunc(own, mustUnloadAll) {
		return true
	}
	w.retainWeights(e, reason)
	w.growRAMCopies(e, (*Stage).neededRAM)
	for _, s := range w.pendingStages(e) {
		if isLeaving(*s) {
			s.Retained = 0
			s.Uncopied = s.wholeCopy()
		}
	}
	if w.overcommits(e, e) {
		w.unload(e, reason)
	}
	return true
}
