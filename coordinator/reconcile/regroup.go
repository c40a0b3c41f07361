// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// minRegroupGain is the fraction by which replicas must be faster than a group of the same devices, or the reverse,
// before the coordinator changes between them. Forecasts vary by less.
const minRegroupGain = 0.1

// IsGrouped reports whether each run of a plan needs several devices or nodes. They may compute one stage
// together, hold the stages of one pipeline, or compute one guidance branch each.
func (p *Plan) IsGrouped() bool {
	isShared := func(s Stage) bool { return len(s.Members) > 1 || len(s.Ranks) > 1 }
	spansNodes := func(stages []Stage) bool { return stages[0].Node != stages[len(stages)-1].Node }
	return slices.ContainsFunc(p.Stages, isShared) || slices.ContainsFunc(p.Pipelines(), spansNodes) || p.describeMixedPipelines() != ""
}

// PrefersReplicas returns the Spec.PrefersReplicas with which a cache entry finishes a demand sooner.
// inFlight is the number of forwards that one of its runs has ready. isShared means that other clients
// use the deployment too. Their single images would be slower without the group.
//
// A group of devices computes one forward faster than a single device, but independent forwards are
// faster with a replica on each. A change must save more time than it takes to load the weights that agents lack.
// It may change the numerics class only for a single client, and never under placement.NumericsOne.
func PrefersReplicas(snapshot Snapshot, spec Spec, d Demand, inFlight int, isShared bool) bool {
	current := spec.PrefersReplicas
	if isShared && !current {
		return false
	}
	spec.PrefersReplicas, spec.Cache = false, &CacheUse{ClaimedAt: 1, Demand: d}
	snapshot.Specs = append(slices.DeleteFunc(slices.Clone(snapshot.Specs), func(s Spec) bool { return s.Name == spec.Name }), spec)
	grouped := Propose(snapshot, spec)
	if grouped.Err != nil || !grouped.Plan.IsGrouped() {
		return current
	}
	spec.PrefersReplicas = true
	whole := Propose(snapshot, spec)
	w := newReconciler(snapshot)
	isLoaded := w.stored[spec.Name].hasStages()
	from, to := &grouped.Plan, &whole.Plan
	if current {
		from, to = to, from
	}
	if isLoaded {
		from = w.stored[spec.Name]
	}
	mayChangeClass := (current || d.AnyClass) && !isShared && spec.numerics() != placement.NumericsOne
	if from.hasStages() && from.Numerics != to.Numerics && !mayChangeClass {
		return current
	}
	if whole.Err != nil || whole.Plan.IsGrouped() {
		return false
	}
	if partner := w.partnerPlan(&spec); partner != nil && partner.IsGrouped() { // Its group would be dissolved too.
		delete(w.stored, partner.Deployment)
	}
	loaded := loadedPlan(&spec, w.stored[spec.Name])
	seconds, replicaLoad := w.secondsWithReplicas(&spec, &whole.Plan, loaded)
	apart, together := workflow.QueueSeconds(seconds, max(d.Ready, 1))/float64(max(d.Ready, 1)), groupSeconds(&grouped.Plan, inFlight)
	if spec.HasSlowGroup {
		together = max(together, whole.Plan.Forecast.Forward)
	}
	// A group swaps a pair twice per prompt, and all its devices wait meanwhile.
	together += 2 * grouped.state.groupSwapSeconds(&grouped.Plan, grouped.in) * float64(d.Ready) / float64(max(d.Expected, 1))
	repays := func(before, after, load float64) bool {
		return after*(1+minRegroupGain) <= before && (before-after)*float64(d.Expected) >= load
	}
	reload := func(p *Plan) float64 {
		if !isLoaded {
			return 0
		}
		return w.switchSeconds(loaded, p.assignments())
	}
	if current {
		return !repays(apart, together, reload(&grouped.Plan))
	}
	return replicaLoad > 0 && repays(together, apart, reload(&whole.Plan)+replicaLoad)
}

// switchSeconds returns the time until device assignments are ready that replace a loaded plan, which may be nil.
func (w *reconciler) switchSeconds(before *Plan, assignments []Stage) (seconds float64) {
	for _, s := range assignments {
		seconds = max(seconds, w.remainingLoad(&inputs{before: before}, &s))
	}
	return loadOverheadSeconds + seconds
}

// groupSeconds returns the seconds per forward of a grouped plan. Only the forwards of one run
// overlap there, because queued prompts reach a single replica one at a time.
func groupSeconds(p *Plan, inFlight int) float64 {
	if inFlight > 1 && p.Forecast.Pair > 0 {
		return p.Forecast.Pair / 2
	}
	return p.Forecast.Forward
}

// secondsWithReplicas returns the seconds per forward of a plan's pipelines and of the replicas that its
// demand would add, and how long those replicas take to load after the plan before. It makes p the deployment's stored plan.
func (w *reconciler) secondsWithReplicas(spec *Spec, p, before *Plan) (seconds []float64, load float64) {
	w.stored[spec.Name] = p
	s := w.newReplicaSet()
	if before != nil {
		s.placeOnDevicesOf(spec, p, before, w.releasedMembers(before, p))
	}
	s.grow(spec)
	for _, stages := range p.Pipelines() {
		seconds = append(seconds, forwardSeconds(stages))
	}
	for _, r := range s.replicas[spec.Name] {
		seconds, load = append(seconds, forwardSeconds(r)), max(load, w.switchSeconds(before, r))
	}
	return seconds, load
}
