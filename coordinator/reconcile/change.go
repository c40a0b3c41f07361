// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "slices"

// freesMemory reports whether next uses less memory than old where other plans can use the difference: on a
// device or in the RAM of a node whose process still holds old's stages.
func (w *reconciler) freesMemory(old, next *Plan) bool {
	for _, s := range old.assignments() {
		for _, t := range s.Tiers {
			if n := w.node[t.Node]; n != nil && w.usedBy(n, next).host < w.usedBy(n, old).host {
				return true
			}
		}
		n := w.node[s.Node]
		if n == nil || n.Incarnation != s.Incarnation || w.nodeQuarantine(n) != nil || w.leaveReason(n) != "" {
			continue
		}
		before, after := w.usedBy(n, old), w.usedBy(n, next)
		if after.host < before.host {
			return true
		}
		for device, bytes := range before.devices {
			if after.devices[device] < bytes {
				return true
			}
		}
	}
	return false
}

// undoDrain returns a plan that uses the drained nodes which the deployment is leaving, or
// nil if there is none. It is for a deployment that fits nowhere else after all, because the
// new plan did not load or lost a node.
//
// The plan keeps the list of failed nodes. So the drain is tried again only when one of them
// may be used again.
func (w *reconciler) undoDrain(spec *Spec, now *Plan) *Proposal {
	drained := w.draining[spec.ID]
	if now == nil || len(drained) == 0 {
		return nil
	}
	for _, id := range drained {
		if n := w.node[id]; n != nil {
			defer func(cordoned, drained bool) { n.Cordoned, n.Drained = cordoned, drained }(n.Cordoned, n.Drained)
			n.Cordoned, n.Drained = false, false
		}
	}
	// A node that failed to load a larger stage can still run the stage that it had. It gets
	// that chance once: if it fails again, now is a plan on the drained nodes.
	if len(now.Stages) > 0 && !slices.ContainsFunc(drained, now.usesNode) {
		if p := w.propose(spec, nil); p.Err == nil && slices.ContainsFunc(drained, p.Plan.usesNode) {
			p.Plan.Barred = w.excludedNodes(spec, now)
			return p
		}
	}
	if p := w.propose(spec, now); p != nil && p.Err == nil {
		return p
	}
	return nil
}

// isMuchSlower reports whether a plan that loads beside the running one is much slower than the best plan
// that could replace it in place. When the GPUs are full, only slow tiers or the CPU have spare memory, and a
// pause for loading costs less than running there.
func (w *reconciler) isMuchSlower(beside *Plan, spec *Spec, now *Plan) bool {
	p := w.withoutIdle(spec).propose(spec, now)
	if p == nil || p.Err != nil {
		return false
	}
	inPlace := p.Plan.Forecast
	return beside.Forecast.Step > inPlace.Step*(1+minReplanGain) && horizonSteps*(beside.Forecast.Step-inPlace.Step) > inPlace.Load
}
