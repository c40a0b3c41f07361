// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/placement"
)

// localStart is the decision to run a cache entry on the nodes that have its files, while other nodes copy them in
// the background. The zero value lets every node download the weights while it loads them.
type localStart struct {
	copying []string // ids of the nodes that are not used until their copies are complete
	// stalled lists the copying nodes whose copy has failed or cannot start. They may download the weights for a
	// replica, because no prompt waits for one.
	stalled []string
	// faster lists the copying nodes that would speed up a step in a way that a replica cannot. The plan records
	// them as absent, so that it is made again between two prompts.
	faster []Barred
}

// localStartOf returns the decision for a deployment, which is made once per Step.
func (w *reconciler) localStartOf(spec *Spec) localStart {
	if spec.Cache == nil || spec.isManual() || len(spec.Pins) > 0 || spec.Rebalance == RebalanceNever || spec.forcesGroup() {
		return localStart{}
	}
	if _, isKnown := w.localStarts[spec.Name]; !isKnown {
		w.localStarts[spec.Name] = localStart{} // for the trials of the decision
		w.localStarts[spec.Name] = w.decideLocalStart(spec)
	}
	return w.localStarts[spec.Name]
}

// decideLocalStart compares one prompt on the nodes that have the files with one that first waits for a download.
// It assumes an empty cache, because an eviction is faster than a download.
func (w *reconciler) decideLocalStart(spec *Spec) (start localStart) {
	for i := range w.nodes {
		n := &w.nodes[i]
		awaited := w.awaitedFiles(spec, n)
		if len(awaited) > 0 {
			start.copying = append(start.copying, n.ID)
		}
		if slices.ContainsFunc(awaited, func(f file) bool { return slices.Contains(n.FailedCopies, f.id) || !w.hasCopySource(f) }) {
			start.stalled = append(start.stalled, n.ID)
		}
	}
	if start.copying == nil {
		return start
	}
	empty := w.withoutEntries(w.loadedEntries(nil))
	empty.parts = nil
	local := empty.trialPlanWithout(spec, start.copying)
	if local == nil {
		return localStart{}
	}
	empty.holders = maps.Clone(w.holders)
	for _, h := range w.futureHolders(spec) {
		empty.holders[[2]string{h.Model, h.Node}] = &h
	}
	later := empty.trialPlanWithout(spec, nil)
	if later == nil || later.Forecast.Step*(1+minReplanGain) >= local.Forecast.Step {
		return start
	}
	changesOutput := later.Numerics != local.Numerics
	if !changesOutput && later.Forecast.Forward*(1+minReplanGain) >= local.Forecast.Forward {
		return start // a replica has the same gain, and joins during the prompt
	}
	saved := float64(w.callsPerImage(spec)) * (local.Forecast.Step - later.Forecast.Step)
	canDownload := !slices.ContainsFunc(later.assignments(), func(s Stage) bool { return w.readRate(later, w.node[s.Node]) == 0 })
	if changesOutput && spec.numerics() == placement.NumericsOne || canDownload && saved > w.loadSeconds(later)-local.Forecast.Load {
		return localStart{}
	}
	for _, id := range start.copying {
		if later.usesNode(id) {
			start.faster = append(start.faster, Barred{Node: id, Name: w.node[id].Name})
		}
	}
	return start
}

// forcesGroup reports whether the user has asked for sequence or tensor parallelism.
func (s *Spec) forcesGroup() bool {
	return s.split() != placement.SplitAuto && s.split() != placement.SplitLayers
}

// closedToReplicas returns the ids of the nodes whose copies are under way.
func (s localStart) closedToReplicas() []string {
	return slices.DeleteFunc(slices.Clone(s.copying), func(id string) bool { return slices.Contains(s.stalled, id) })
}

// awaitedFiles returns the files of a cache entry that a node with background copies lacks. It returns none for a
// node that has the entry loaded, so that a new LoRA does not unload the weights there.
func (w *reconciler) awaitedFiles(spec *Spec, n *Node) (lacking []file) {
	now := w.stored[spec.Name]
	if p := loadedPlan(spec, now.beforeEviction()); !n.BackgroundCopies || p != nil && p.withReplicas(now.Replicas...).usesNode(n.ID) {
		return nil
	}
	for _, s := range append(w.entryOf(spec).specs, spec) {
		for _, f := range w.filesOf(s) {
			if w.holderOf(f.id, n.ID) == nil {
				lacking = append(lacking, f)
			}
		}
	}
	return lacking
}

// hasCopySource reports whether background copies of a file start once it is hashed. They need an original in a
// model folder, so that a deleted file does not spread, and no other version of it.
func (w *reconciler) hasCopySource(f file) bool {
	return f.content == "" && slices.ContainsFunc(w.nodes, func(n Node) bool {
		h := w.holderOf(f.id, n.ID)
		return h != nil && !h.Cached
	})
}

// futureHolders returns the records that nodes get by copying the files of a deployment.
func (w *reconciler) futureHolders(spec *Spec) (holders []Holder) {
	for _, f := range w.filesOf(spec) {
		hasSource := slices.ContainsFunc(w.nodes, func(n Node) bool { return w.holderOf(f.id, n.ID) != nil })
		for i := range w.nodes {
			if n := &w.nodes[i]; hasSource && w.holderOf(f.id, n.ID) == nil && w.downloadQuarantine(f.id, n) == nil {
				holders = append(holders, Holder{Model: f.id, Node: n.ID})
			}
		}
	}
	return holders
}

// trialPlanWithout returns the best plan that has no stage on the copying nodes, or nil if there is none.
func (w *reconciler) trialPlanWithout(spec *Spec, copying []string) *Plan {
	out := draftPlan(spec, w.excludedNodes(spec, w.stored[spec.Name]))
	in, err := w.newInputs(&out, spec, out.Barred)
	if err != nil {
		return nil
	}
	in.isTrial, in.copying = true, copying
	if _, _, err := w.fitAroundPartitions(&out, in); err != nil {
		return nil
	}
	return &out
}
