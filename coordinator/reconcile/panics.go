// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "github.com/distorch/distorch/internal/event"

// Try calls plan. It returns the error of OnPanic if that panics, and otherwise nil.
func (s *Snapshot) Try(deployment string, plan func()) (err error) {
	defer s.recoverPanic(deployment, &err)
	plan()
	return nil
}

// recoverPanic must be deferred. It passes a panic to OnPanic, and stores the result in err unless that is
// nil. Planning changes nothing outside its reconciler, so a panic damages only that.
func (s *Snapshot) recoverPanic(deployment string, err *error) {
	if s.OnPanic == nil {
		return
	}
	if value := recover(); value != nil {
		task := "planning"
		if deployment != "" {
			task += " deployment " + deployment
		}
		if reported := s.OnPanic(task, value); err != nil {
			*err = reported
		}
	}
}

// refuseAfterPanic gives a deployment whose planning panics a plan without stages, so that its clients get the
// error instead of waiting. A plan that still works is kept.
func (w *reconciler) refuseAfterPanic(s *Snapshot, spec *Spec, err error) {
	now, why := w.plan(spec.Name), cause{class: event.CauseChanged, text: "planning failed"}
	_ = s.Try(spec.Name, func() { why = w.staleReason(spec, now) }) // this may be the code that panics
	p := draftPlan(spec, nil)
	p.Infeasible, p.PlannerFailed = err.Error(), true
	if isRefused := now != nil && now.isForSpec(spec) && now.PlannerFailed; why != (cause{}) && !isRefused {
		w.setPlan(p, why)
	}
}

// tryReplicas is reconcileReplicas. After a panic, it only removes the replicas whose memory is needed.
func (w *reconciler) tryReplicas(s *Snapshot) (out []Effect) {
	if s.Try("", func() { out = w.reconcileReplicas() }) != nil {
		_ = s.Try("", func() { out = w.displacedReplicas() }) // the plans must be written even without these
	}
	return out
}
