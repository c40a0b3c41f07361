// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// Pipelines returns the stages of each of the plan's pipelines, in order. Each pipeline holds the whole model.
func (p *Plan) Pipelines() (out [][]Stage) {
	for i := range p.Stages {
		if i == 0 || p.Stages[i].Pipeline != p.Stages[i-1].Pipeline {
			out = append(out, nil)
		}
		out[len(out)-1] = append(out[len(out)-1], p.Stages[i])
	}
	return out
}

// maxPipelines returns how many pipelines a plan may have. 0 means no limit.
func maxPipelines(o placement.Objective) int {
	if o.Kind == "" || o.Kind == placement.ObjectiveLatency {
		return 1
	}
	return 0
}

// firstPipelineSeconds returns how long it takes to load the first pipeline of a plan.
func (w *reconciler) firstPipelineSeconds(p *Plan) (seconds float64) {
	for i, stages := range p.Pipelines() {
		load := 0.0
		for _, s := range (&Plan{Stages: stages}).assignments() {
			if rate := w.readRate(p, w.node[s.Node]); rate > 0 {
				load = max(load, float64(s.Forecast.LoadBytes)/rate)
			}
		}
		if i == 0 || load < seconds {
			seconds = load
		}
	}
	return seconds
}

// intactStages returns the stages of the pipelines that still work, with the pipelines renumbered.
func (w *reconciler) intactStages(p *Plan) (out []Stage) {
	n := 0
	for _, stages := range p.Pipelines() {
		if slices.ContainsFunc(stages, func(s Stage) bool { return w.staleStage(p, &s) != (cause{}) }) {
			continue
		}
		for _, s := range stages {
			s.Pipeline = n
			out = append(out, s)
		}
		n++
	}
	return out
}

// pipelineRepairCandidates returns partitions in which the intact pipelines stay unchanged and keep serving.
// One adds the best pipeline that the other nodes can hold, if any. The other only drops the broken
// pipelines.
func (w *reconciler) pipelineRepairCandidates(out *Plan, in *inputs) (partitions [][]placement.Stage) {
	stay := w.intactStages(in.before)
	if len(stay) == 0 || len(stay) == len(in.before.Stages) || hasMembers(stay) {
		return nil
	}
	if partition := w.partitionWithExtraPipeline(out, in, stay); partition != nil {
		partitions = append(partitions, partition)
	}
	return append(partitions, in.table.forecastPartition(stay))
}

// hasMembers reports whether any stage has members, which a partition cannot describe.
func hasMembers(stages []Stage) bool {
	return slices.ContainsFunc(stages, func(s Stage) bool { return len(s.Members) > 0 })
}

// partitionWithExtraPipeline returns a partition of the pipelines that stay and the best additional pipeline
// on the other nodes. It returns nil if those nodes cannot hold one.
func (w *reconciler) partitionWithExtraPipeline(out *Plan, in *inputs, stay []Stage) []placement.Stage {
	p, t := *out, *in
	t.withheld, t.isTrial, t.onePipeline, t.layersOnly = newWithheldByForm(), true, true, true
	t.skippedNodes = slices.Clone(in.skippedNodes)
	for _, s := range stay {
		t.skippedNodes = append(t.skippedNodes, s.Node)
	}
	if _, _, err := w.placeWithinMemory(&p, &t); err != nil || p.Stages[0].Stored != stay[0].Stored {
		return nil
	}
	all := slices.Clone(stay)
	for _, s := range p.Stages {
		s.Pipeline = stay[len(stay)-1].Pipeline + 1
		all = append(all, s)
	}
	return in.table.forecastPartition(all)
}

// planWithExtraPipeline returns the running plan with one more pipeline, which other nodes load while the
// existing pipelines keep serving. It returns nil unless that plan is clearly faster.
func (w *reconciler) planWithExtraPipeline(out *Plan, in *inputs, now *Plan, step float64) *Plan {
	if maxPipelines(in.spec.Objective) == 1 || hasMembers(now.Stages) {
		return nil
	}
	p, t := *out, *in
	t.withheld, t.before, t.stored = newWithheldByForm(), loadedPlan(in.spec, now), now.Stages[0].Stored
	partition := w.partitionWithExtraPipeline(out, &t, now.Stages)
	if partition == nil {
		return nil
	}
	var err error
	if t.best, _, err = w.placeWithinMemory(&p, &t); err != nil { // the unrestricted optimum, for comparison
		return nil
	}
	t.withheld, t.partition = newWithheldByForm(), partition
	_, problem, err := w.placeWithinMemory(&p, &t)
	if a, _ := w.partitionedLink(&p); err != nil || a != nil || p.Forecast.Step*(1+minReplanGain) > step || w.firstPipelineSeconds(&p) > loadOverheadSeconds {
		return nil
	}
	p.InputDigest = problem.Digest()
	return &p
}

// pipelineClasses returns one string for each pipeline, with the numerics class of each of its blocks.
func (p *Plan) pipelineClasses() (classes []string) {
	for _, stages := range p.Pipelines() {
		var own []string
		for i := range stages {
			own = append(own, slices.Repeat([]string{stages[i].Class}, stages[i].Blocks)...)
		}
		classes = append(classes, strings.Join(own, " "))
	}
	return classes
}

// describeMixedPipelines returns the description of a plan's numerics if its pipelines give different output,
// or "" if they are bit-identical.
func (p *Plan) describeMixedPipelines() string {
	all := p.pipelineClasses()
	if len(all) < 2 || len(slices.Compact(slices.Clone(all))) == 1 {
		return ""
	}
	var texts []string
	for _, stages := range p.Pipelines() {
		var own []string
		for i := range stages {
			if class := classWithout(stages[i].Class, p.DType); !slices.Contains(own, class) {
				own = append(own, class)
			}
		}
		if text := strings.Join(own, " and "); !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	if p.Objective == string(placement.ObjectivePair) {
		return fmt.Sprintf("stable for this plan (a pipeline for each branch: %s)", strings.Join(texts, ", "))
	}
	return fmt.Sprintf("stable for each of its pipelines, whichever a picture begins on (%s)", strings.Join(texts, ", "))
}
