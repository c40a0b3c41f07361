// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
)

const (
	// MinSlowdown is the ratio of the present to the planned compute time from which a GPU counts as slowed.
	MinSlowdown = 2
	// maxSlowdown limits the factor that an agent reports.
	maxSlowdown = 100
)

// slowdownFactor returns the device's valid Slowdown, or 1.
func (d *Device) slowdownFactor() float64 {
	if d.Slowdown > 1 {
		return min(d.Slowdown, maxSlowdown)
	}
	return 1
}

// gpuOf returns the discrete GPU of a stage or of its leader, or nil.
func (w *reconciler) gpuOf(s *Stage) *Device {
	if n := w.node[s.Node]; n != nil && n.device(s.Device) != nil && n.device(s.Device).isDiscrete() {
		return n.device(s.Device)
	}
	return nil
}

// isContended reports whether other programs are known to slow a GPU of the plan down.
func (w *reconciler) isContended(p *Plan) bool {
	return slices.ContainsFunc(p.Stages, func(s Stage) bool { return w.gpuOf(&s) != nil && w.gpuOf(&s).Slowdown > 1 })
}

// slowdownOf returns the largest factor by which a GPU of the plan has slowed down since the plan was made. The
// correction factors of a simulated GPU measure the CPU, so they do not count.
func (w *reconciler) slowdownOf(spec *Spec, p *Plan) (factor float64) {
	in, err := w.newInputsWithoutTable(new(draftPlan(spec, nil)), spec, nil)
	for i := range p.Stages {
		if d := w.gpuOf(&p.Stages[i]); d != nil && err == nil && (!d.Simulated || d.Slowdown > 1) {
			factor = max(factor, in.correction(d)/cmp.Or(p.Stages[i].Forecast.Correction, 1))
		}
	}
	return factor
}

func (w *reconciler) isSlowed(spec *Spec, p *Plan) bool { return w.slowdownOf(spec, p) >= MinSlowdown }

// IsSlowed reports whether a deployment runs on a slowed GPU and may move. mayChangeClass reports that its next image
// may have another numerics class for that, as after a failover.
func IsSlowed(s Snapshot, deployment string) (isSlowed, mayChangeClass bool) {
	defer s.recoverPanic(deployment, nil)
	w := newReconciler(s)
	w.parts = nil // Nothing is placed.
	i, now := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment }), w.stored[deployment]
	if i < 0 || !now.hasStages() || !now.isForSpec(&w.specs[i]) || w.specs[i].Rebalance == RebalanceNever {
		return false, false
	}
	spec := &w.specs[i]
	return w.isSlowed(spec, now), spec.Rebalance != "" || w.isContended(now) && spec.numerics() != placement.NumericsOne
}

// ShouldLeaveSlowedGPU reports whether a deployment should be placed again before its next image.
func ShouldLeaveSlowedGPU(s Snapshot, deployment string) bool {
	defer s.recoverPanic(deployment, nil)
	isSlowed, mayChangeClass := IsSlowed(s, deployment)
	if !isSlowed {
		return false
	}
	w := newReconciler(s)
	spec, now := &w.specs[slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment })], w.stored[deployment]
	p := Propose(s, *spec)
	b := Better{Plan: p.Plan, Step: now.Forecast.Step * w.slowdownOf(spec, now)}
	return p.Err == nil && !sameLayout(&b.Plan, now) && (mayChangeClass || b.Same(now)) && b.Plan.Forecast.Step*(1+minReplanGain) <= b.Step && b.Pays(horizonSteps)
}
