// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/placement"
)

// maxKeptSlowdown is the fraction by which the loaded stages may be slower than the best ones and still be
// kept. 1 means twice the step time. Agents reuse the loaded blocks of unchanged stages, but read all blocks
// again for other stages.
const maxKeptSlowdown = 1

// planToKeep returns the plan whose stages a deployment should keep if they can run, or nil. That is the plan
// that it has on devices or in RAM from before its LoRAs, workload or block table changed.
func planToKeep(spec *Spec, now *Plan) *Plan {
	p := loadedPlan(spec, now.beforeEviction())
	// Agents hand over no weights of a sequence-parallel stage, and a partition would lose its members.
	isSequenceParallel := func(s Stage) bool { return len(s.Members) > 0 && !s.isIsland() }
	if p == nil || p.isForSpec(spec) || spec.isManual() || p.PrefersReplicas != spec.PrefersReplicas || slices.ContainsFunc(p.Stages, isSequenceParallel) {
		return nil
	}
	return p
}

// asPlanned returns the spec with the generation of a plan whose weights its next plan can take over.
// For any other plan it returns the spec itself.
func (s *Spec) asPlanned(p *Plan) *Spec {
	if loadedPlan(s, p) == nil || p.isForSpec(s) {
		return s
	}
	earlier := *s
	earlier.Generation, earlier.LoRAs, earlier.Recorded = p.Generation, p.LoRAs, p.Recorded
	return &earlier
}

// hasSameDevices reports whether two plans compute on the same devices, in the same order.
func hasSameDevices(a, b *Plan) bool {
	return slices.EqualFunc(a.assignments(), b.assignments(), func(x, y Stage) bool { return x.Node == y.Node && x.Device == y.Device })
}

// keepLoadedStages places the weights in their current form on their current stages, unless other stages are
// faster by more than maxKeptSlowdown.
func (w *reconciler) keepLoadedStages(in *inputs) (*placement.Plan, placement.Problem, int, error) {
	form := formPacked
	if in.keep.Stages[0].Stored {
		form = formStored
	}
	problem := w.placementProblem(in, form)
	for i := range in.keep.Stages {
		if s := &in.keep.Stages[i]; w.node[s.Node] == nil || w.node[s.Node].Incarnation != s.Incarnation {
			return nil, problem, form, fmt.Errorf("node %s has left or restarted, so its stages are no longer loaded", s.Name)
		}
	}
	current := &placement.Plan{Stages: in.table.forecastPartition(in.keptStages())}
	d, err := placement.Decide(problem, current, maxKeptSlowdown, placement.Options{})
	return d.Plan, problem, form, err
}

// keptStages returns the stages of the plan to keep, with the block numbers of the present model. A new
// block table may have other blocks, such as a ControlNet's. Each stage then begins at the same weights
// as before, and gets the new blocks up to the next stage.
func (in *inputs) keptStages() []Stage {
	if in.keep.Recorded == nil || in.keep.Graph == in.model.Digest {
		return in.keep.Stages
	}
	blocks := in.model.Graph.Runs // a recorded model has one block per run
	var old []graph.Run
	if slices.ContainsFunc(in.keep.Stages, func(s Stage) bool { return s.First > 0 }) {
		table, err := recording.DecodeTable(in.keep.Recorded.Blocks)
		if err != nil {
			return in.keep.Stages
		}
		old = table.Model().Runs
	}
	stages := slices.Clone(in.keep.Stages)
	end := len(blocks)
	for i := range slices.Backward(stages) {
		s := &stages[i]
		if s.First > 0 {
			s.First = firstCommonBlock(old[min(s.First, len(old)):], blocks)
		}
		s.Blocks, end = end-s.First, cmp.Or(s.First, len(blocks))
	}
	return stages
}

// firstCommonBlock returns the index of the block that has the largest weight of the first old block
// that still exists, or len(blocks) if none does.
func firstCommonBlock(old, blocks []graph.Run) int {
	size := func(w graph.Weight) int64 {
		n, _ := w.Shape.Elements() // decoding the table has ruled out an overflow
		return n
	}
	for i := range old {
		if len(old[i].Block.Weights) == 0 {
			continue
		}
		largest := slices.MaxFunc(old[i].Block.Weights, func(a, b graph.Weight) int { return cmp.Compare(size(a), size(b)) })
		for k := range blocks {
			if slices.ContainsFunc(blocks[k].Block.Weights, func(w graph.Weight) bool { return w.Name == largest.Name }) {
				return k
			}
		}
	}
	return len(blocks)
}
