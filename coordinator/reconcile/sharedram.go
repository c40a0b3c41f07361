// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/placement"
)

// The GPUs of a node share its RAM. Deployments that are limited to different GPUs are meant to compute at the same
// time, so they do not take turns with that RAM. The later one is refused instead.

// errSharedRAM is in the chain of a refusal that ends when the node's other GPUs need less RAM.
var errSharedRAM = errors.New("too little RAM is free")

// ramToleranceDivisor gives the part of a node's RAM limit by which plans may exceed it before idle entries are
// unloaded. The limit follows the available RAM and leaves a tenth of it free, so small changes need no eviction.
const ramToleranceDivisor = 20

// isNeighbour reports whether an entry is in use on another GPU of a node on which a deployment is limited to some
// GPUs. The deployment must not evict it. An entry with the same model is also in use between two prompts of a queue.
func (w *reconciler) isNeighbour(spec *Spec, e *entry) bool {
	if len(spec.Excludes) == 0 {
		return false
	}
	sharesNode := false
	isInUse := e.use().ClaimedAt != 0
	for i, other := range e.specs {
		p := e.loadedPlan(i)
		if !p.hasStages() {
			continue
		}
		for _, s := range p.assignments() {
			n := w.node[s.Node]
			if n == nil {
				continue
			}
			if slices.ContainsFunc(n.Devices, func(d Device) bool {
				return !spec.excludesDevice(n, d.Name) && p.usesDevice(n.ID, d.Name)
			}) {
				return false
			}
			sharesNode = sharesNode || spec.isLimitedOn(n)
			needsMemory := e.isResident() || offloadedBytes(p) > 0
			isInUse = isInUse || e.use().IsRecent && other.Model == spec.Model && other.isLimitedOn(n) && needsMemory
		}
	}
	return sharesNode && isInUse
}

// refuseForSharedRAM returns a refusal if the neighbours of a deployment leave it too little RAM, and otherwise nil.
// A plan that reads blocks from disk instead is accepted if it is nearly as fast, or if the deployment is running.
func (w *reconciler) refuseForSharedRAM(spec *Spec, now *Plan) *Proposal {
	neighbours := slices.DeleteFunc(w.loadedEntries(nil), func(e *entry) bool {
		return e.specs[0].entryKey() == spec.entryKey() || !w.isNeighbour(spec, e)
	})
	if len(neighbours) == 0 {
		return nil
	}
	evictable := w.loadedEntries(spec)
	beside := w.tryPlacement(spec, now, evictable)
	if beside.Proposal == nil || beside.fits() && (offloadedBytes(&beside.Plan) == 0 || w.isRunning(spec, now)) {
		return nil
	}
	alone := w.tryPlacement(spec, now, slices.Concat(evictable, neighbours))
	if !alone.fits() || beside.fits() && beside.Plan.imageSeconds() <= alone.Plan.imageSeconds()*(1+minReplanGain) {
		return nil
	}
	stage := alone.Plan.Stages[0]
	for _, s := range alone.Plan.Stages {
		if spec.isLimitedOn(w.node[s.Node]) {
			stage = s
		}
	}
	n := w.node[stage.Node]
	refusal := &Proposal{Plan: draftPlan(spec, beside.Plan.Barred), state: beside.Proposal.state, in: beside.in}
	refusal.Plan.ModelName = beside.Plan.ModelName
	refusal.Plan.DType = beside.Plan.DType
	refusal.Plan.LacksRAM = devicename.Join(n.label(), stage.Device)
	refusal.Err = w.sharedRAMError(spec, n, &alone.Plan, refusal.Plan.LacksRAM, neighbours)
	refusal.Plan.Infeasible = refusal.Err.Error()
	return refusal
}

// sharedRAMError describes the RAM that the wanted plan needs for a GPU, and the RAM that the neighbours take.
func (w *reconciler) sharedRAMError(spec *Spec, n *Node, wanted *Plan, gpu string, neighbours []*entry) error {
	var plans []*Plan
	for _, e := range neighbours {
		plans = append(plans, w.plansOf(e.specs)...)
	}
	needed := bytesIn(w.usedByPlans(n.ID, wanted).host)
	taken := bytesIn(w.usedByPlans(n.ID, plans...).host)
	return fmt.Errorf(
		"%s: %w: %s needs %v of RAM for %s, and the models on the other GPUs of %s take %v of the available %v; "+
			"close other programs there, or use fewer GPUs for this model",
		label(spec), errSharedRAM, gpu, needed, wanted.ModelName, n.label(), taken, bytesIn(n.hostMemory()),
	)
}

// exceedsRAMShare reports whether a plan that is limited to some GPUs of a node takes more than one GPU's share of
// its RAM. Such a plan gets no optional copy of its weights, which would keep the other GPUs from working.
func (w *reconciler) exceedsRAMShare(spec *Spec, p *Plan) bool {
	return slices.ContainsFunc(p.nodes(), func(id string) bool {
		n := w.node[id]
		gpus := uint64(len(n.computingDevices()))
		if spec.ComfyUI.Has(n.Name) { // ComfyUI's own GPU gets no such deployment.
			gpus = saturatingSub(gpus, 1)
		}
		return spec.isLimitedOn(n) && gpus > 1 && w.usedByPlans(id, p).host > n.hostMemory()/gpus
	})
}

// mustReturnRAM reports whether an idle entry has to be unloaded, because other programs have taken RAM that the plans
// of a node count on. The least recently used entry with weights in that RAM goes first.
func (w *reconciler) mustReturnRAM(e *entry) bool {
	plans := w.plansOf(w.allSpecs())
	for i := range w.nodes {
		n := &w.nodes[i]
		limit := n.hostMemory() + n.hostMemory()/ramToleranceDivisor
		if !e.hasWeightsInRAM(n) || w.usedByPlans(n.ID, plans...).host <= limit {
			continue
		}
		for _, oldest := range slices.Backward(w.loadedEntries(nil)) {
			if oldest.name() == e.name() {
				return true
			}
			if oldest.use().ClaimedAt == 0 && oldest.hasWeightsInRAM(n) {
				break
			}
		}
	}
	return false
}

// hasWeightsInRAM reports whether an entry keeps weights for a GPU of a node in that node's RAM.
func (e *entry) hasWeightsInRAM(n *Node) bool {
	for i, p := range e.plans {
		if !e.loadedPlan(i).hasStages() {
			continue
		}
		for _, s := range e.loadedPlan(i).assignments() {
			hasCopy := (s.RAMCopy || !p.hasStages()) && s.ramCopyBytes() > 0
			isOffloaded := slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Kind == placement.TierRAM })
			if s.Node == n.ID && (hasCopy || isOffloaded) {
				return true
			}
		}
	}
	return false
}
