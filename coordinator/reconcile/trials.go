// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/internal/event"
)

// adoptTriedKernels returns the writes that give a deployment the kernels whose trials have passed
// since it was planned, or nil. The output changes, but to the precision that the spec asks for.
func (w *reconciler) adoptTriedKernels(spec *Spec, now *Plan) []Effect {
	if spec.Rebalance == RebalanceNever || !now.AwaitsTrials {
		return nil
	}
	p := draftPlan(spec, w.excludedNodes(spec, now))
	in, err := w.newInputs(&p, spec, p.Barred)
	if err != nil {
		return nil
	}
	hasOtherKernels := func(s Stage) bool {
		n := w.node[s.Node]
		if n == nil || n.device(s.Device) == nil {
			return false
		}
		d := n.device(s.Device)
		_, isFixed := p.Kernels[d.class(in.dtype)] // The model is loaded once for all trials of a class.
		return isFixed && in.kernelsOf(d).String() != s.Kernels
	}
	if !slices.ContainsFunc(now.assignments(), hasOtherKernels) {
		return nil
	}
	if step, err := w.placeAgain(&p, spec, now); err != nil || p.Numerics == now.Numerics || p.Forecast.Step > step*(1+minReplanGain) {
		return nil
	}
	p.Cause = "its kernels have passed their trials"
	w.rememberAbsent(spec, &p)
	effects := w.returnEffects(spec, now, &p)
	if effects != nil {
		effects[len(effects)-1].Cause = event.CauseFaster
	}
	return effects
}
