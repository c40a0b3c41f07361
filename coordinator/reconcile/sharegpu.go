// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"maps"
	"slices"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// While a queue runs on several replicas, the diffusion model is never idle. A text encoder or VAE that needs its
// memory would stop all replicas once per prompt. So the parts share the GPU instead: each offloads blocks until all
// of them fit. The steps hide the diffusion model's transfers, and another part transfers its weights once per call,
// as it would after an eviction.

const (
	// memoryFractions is the number of sizes of a GPU that are tried in the search for the smallest plan of a part.
	memoryFractions = 16
	// maxSharingSlowdown is the factor by which the diffusion model may become slower when it offloads more blocks.
	maxSharingSlowdown = 1.05
)

// sharedGPU is a GPU on which a claimed text encoder or VAE needs a plan beside a replicated diffusion model.
type sharedGPU struct {
	node   *Node
	device string
	part   *Spec
	model  *entry
	third  *entry // the other part of the workflow, if it uses this GPU
}

// shareGPU places a claimed text encoder or VAE beside the replicated diffusion model of its workflow, and reports
// whether it did. It gives the model a smaller plan only if the part would otherwise wait for it.
func (w *reconciler) shareGPU(spec *Spec) bool {
	g := w.findSharedGPU(spec)
	if g == nil {
		return false
	}
	trial, isNeeded := w.divideGPU(g)
	if trial == nil && isNeeded && g.third != nil { // the two parts may still take turns beside the model
		g.third = nil
		trial, _ = w.divideGPU(g)
	}
	if trial == nil {
		return false
	}
	result := w.withoutEntries(nil)
	result.awaited = maps.Clone(w.awaited)
	for _, s := range append([]*Spec{spec}, g.model.specs...) {
		if p := trial.next[s.Name]; p != nil {
			result.next[s.Name], result.why[s.Name] = p, trial.why[s.Name]
		}
	}
	if result.evictForPlan(result.entryOf(spec), false) != nil {
		return false
	}
	encoderNeedsRAM := spec.role() != workflow.TextEncoder && g.third != nil && !g.third.isResident()
	for _, s := range g.model.specs { // the next change of model then transfers nothing out of the GPU
		if p := result.next[s.Name]; p.hasStages() && !encoderNeedsRAM {
			result.addRAMCopy(g.model, s, p)
		}
	}
	w.next, w.why = result.next, result.why
	return true
}

// findSharedGPU returns the GPU that a deployment could share, or nil.
func (w *reconciler) findSharedGPU(spec *Spec) *sharedGPU {
	now := w.plan(spec.Name)
	if spec.role() == workflow.Diffusion || spec.isManual() || len(spec.Pins) > 0 || now.hasStages() && now.isForSpec(spec) {
		return nil
	}
	g := &sharedGPU{part: spec}
	for _, s := range w.workflowOf(spec) {
		if s.role() == workflow.Diffusion {
			g.model = w.entryOf(s)
		} else if s != spec {
			g.third = w.entryOf(s)
		}
	}
	loaded := loadedPlan(spec, now.beforeEviction())
	if g.model == nil || !w.isReplicated(g.model) || loaded == nil && !g.model.isBusy() {
		return nil
	}
	for _, s := range g.model.plans[0].Stages {
		n := w.node[s.Node]
		if loaded != nil && !loaded.computesOn(n.ID, s.Device) || !w.partPlacementOf(spec).allows(n, s.Device) {
			continue
		}
		if g.node, g.device = n, s.Device; g.third != nil && g.third.loadedPlan(0).hasStages() && !g.third.loadedPlan(0).computesOn(n.ID, s.Device) {
			g.third = nil
		}
		return g
	}
	return nil
}

// isReplicated reports whether an entry works on several pipelines, and may get other tiers without losing any state.
func (w *reconciler) isReplicated(e *entry) bool {
	for i, p := range e.plans {
		spec := e.specs[i]
		if !w.mayHaveReplicas(spec, p) || len(p.Pipelines())+len(p.Replicas) < 2 || e.pending[i] != nil {
			return false
		}
		if m := w.modelOf(spec); m == nil || m.Graph == nil || m.Graph.HasCaches() || w.staleReason(spec, p) != (cause{}) || !w.supportsRAMCopy(p) {
			return false
		}
	}
	return true
}

// divideGPU returns a copy of the reconciler with the plans that share a GPU, or nil if there are none. It reserves
// memory for the third part, so that the model is interrupted only once. isNeeded is false if the part fits as it is.
func (w *reconciler) divideGPU(g *sharedGPU) (trial *reconciler, isNeeded bool) {
	trial = w.withoutIdle(g.part)
	trial.restoreEntry(g.model)
	if g.third != nil {
		trial.restoreEntry(g.third)
	}
	now := w.plan(g.part.Name).beforeEviction()
	if now.hasStages() && now.isForSpec(g.part) && trial.fitsBeside(g.part, now) {
		return nil, false
	}
	if p := trial.placeOnGPU(g, g.part, 0); p != nil && offloadedBytes(p) == 0 {
		return nil, false
	}
	trial.unload(g.model, "")
	if g.third != nil && !g.third.isResident() && !trial.setSmallestPlan(g, g.third.specs[0]) {
		return nil, true
	}
	trial.restoreEntry(g.model)
	p := trial.placeOnGPU(g, g.part, 0)
	if p == nil && g.model.isBusy() && trial.shrinkModel(g) {
		p = cmp.Or(trial.placeOnGPU(g, g.part, 0), trial.next[g.part.Name])
	}
	if p == nil {
		return nil, true
	}
	p.Notes = append(p.Notes, "it shares its GPU with "+label(g.model.specs[0])+", so that a queue evicts neither")
	p.IfLost = w.withoutEntries(w.loadedEntries(g.part)).lossesOf(g.part, p)
	trial.setPlan(*p, cause{class: event.CauseRequested, text: "a request needs it"})
	return trial, true
}

// shrinkModel gives the part its smallest plan, and the diffusion model the remaining memory. It reports whether the
// model keeps its speed and its output.
func (w *reconciler) shrinkModel(g *sharedGPU) bool {
	alone := w.withoutEntries(w.loadedEntries(nil))
	if w.unload(g.model, ""); !w.setSmallestPlan(g, g.part) {
		return false
	}
	why := cause{class: event.CauseRoom, text: label(g.part) + " needs a part of its GPU"}
	for i, spec := range g.model.specs {
		now := g.model.plans[i]
		best, p := alone.chooseTiersAgain(spec, now), w.chooseTiersAgain(spec, now)
		if best == nil || p == nil || p.Numerics != now.Numerics || p.imageSeconds() > best.imageSeconds()*maxSharingSlowdown {
			return false
		}
		p.Notes = append(p.Notes, "it offloads blocks to leave memory for the text encoder and the VAE of a queue")
		alone.setPlan(*best, why)
		w.setPlan(*p, why)
	}
	return true
}

// chooseTiersAgain returns a plan with the stages of now in the memory that is free on their nodes, or nil.
func (w *reconciler) chooseTiersAgain(spec *Spec, now *Plan) *Plan {
	p := draftPlan(spec, now.Barred)
	in, err := w.newInputs(&p, spec, w.excludedNodes(spec, now))
	if err != nil {
		return nil
	}
	in.part, in.before, in.alternates = nil, now, now.ByTurns
	in.partition, in.stored = in.table.forecastPartition(now.Stages), now.Stages[0].Stored
	if _, _, err := w.placeWithinMemory(&p, in); err != nil || !w.supportsRAMCopy(&p) {
		return nil
	}
	p.Former, p.IfLost, p.Unused = now.Former, now.IfLost, now.Unused
	return &p
}

// setSmallestPlan gives a part the plan that takes the least memory of the GPU, and reports whether any plan fits.
func (w *reconciler) setSmallestPlan(g *sharedGPU, part *Spec) bool {
	unit := g.node.memory(g.node.device(g.device)) / memoryFractions
	for k := range uint64(memoryFractions) {
		if p := w.placeOnGPU(g, part, (k+1)*unit); p != nil {
			w.setPlan(*p, cause{})
			return true
		}
	}
	return false
}

// placeOnGPU returns the plan of a part in the GPU's free memory, or nil. See inputs.maxPeak.
func (w *reconciler) placeOnGPU(g *sharedGPU, part *Spec, maxPeak uint64) *Plan {
	now := w.stored[part.Name]
	p := draftPlan(part, w.excludedNodes(part, now))
	in, err := w.newInputs(&p, part, p.Barred)
	if err != nil {
		return nil
	}
	in.part = &partPlacement{only: []workflow.Device{{Node: g.node.label(), ID: g.device}}}
	in.isTrial, in.maxPeak, in.before = true, maxPeak, loadedPlan(part, now.beforeEviction())
	if in.before != nil {
		in.formOf = &in.before.Stages[0]
	}
	if _, _, err := w.placeWithinMemory(&p, in); err != nil || !w.supportsRAMCopy(&p) {
		return nil
	}
	return &p
}

// leaveMemoryForParts reduces the plan of a replica to the GPU memory that the first replica takes, if that costs
// little time. Replicas of the workflow's other parts then fit beside it, as these parts do beside the first.
func (w *reconciler) leaveMemoryForParts(replica *Plan, in *inputs, first *Plan) {
	peak := first.Stages[0].Forecast.PeakBytes
	if offloadedBytes(first) == 0 || replica.Stages[0].Forecast.PeakBytes <= peak || w.workflowOf(in.spec) == nil {
		return
	}
	limit := forwardSeconds(replica.Stages)
	if in.spec.role() != workflow.Diffusion {
		limit = max(limit, forwardSeconds(first.Stages)+2*replica.Stages[0].Forecast.Hop)
	}
	p, smaller := *replica, *in
	smaller.withheld, smaller.maxPeak, smaller.formOf = newWithheldByForm(), peak, &replica.Stages[0]
	_, _, err := w.placeWithinMemory(&p, &smaller)
	if err == nil && slices.Equal(p.nodes(), replica.nodes()) && w.supportsRAMCopy(&p) && forwardSeconds(p.Stages) <= limit*(1+sameSpeedMargin) {
		*replica = p
	}
}
