// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// Pipelines are a plan's copies of the model, each with its stages in order.
func (p *Plan) Pipelines() (out [][]Stage) {
	for i := range p.Stages {
		if i == 0 || p.Stages[i].Pipeline != p.Stages[i-1].Pipeline {
			out = append(out, nil)
		}
		out[len(out)-1] = append(out[len(out)-1], p.Stages[i])
	}
	return out
}

// pipelines is how many a plan may have; 0: as many as help.
func (w *reconciler) pipelines(o placement.Objective) int {
	old := func(n Node) bool { return !n.Pipelines }
	if o.Kind == "" || o.Kind == placement.ObjectiveLatency || !w.many || slices.ContainsFunc(w.nodes, old) {
		return 1
	}
	return 0
}

// single says who keeps a deployment to one pipeline where it may have several; empty where nobody does.
func (w *reconciler) single(o placement.Objective) string {
	if o.Kind == "" || o.Kind == placement.ObjectiveLatency || len(w.nodes) < 2 {
		return ""
	}
	who := "a coordinator of the cluster"
	if i := slices.IndexFunc(w.nodes, func(n Node) bool { return !n.Pipelines }); i >= 0 {
		who = "the agent of " + w.nodes[i].Name
	} else if w.many {
		return ""
	}
	return "the plan has one pipeline, as " + who + " is of a build that knows no more; update it"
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

// intact are the stages of the pipelines of a plan that have lost nothing, numbered again.
func (w *reconciler) intact(p *Plan) (out []Stage) {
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

// rejoined are cuts in which pipelines that have lost nothing stay as they are, and serve on
// while others load what takes the place of those that have: the best that the other nodes
// can do, or nothing.
func (w *reconciler) rejoined(out *Plan, in *inputs) (cuts [][]placement.Stage) {
	stay := w.intact(in.before)
	if len(stay) == 0 || len(stay) == len(in.before.Stages) || shared(stay) {
		return nil
	}
	if cut := w.beside(out, in, stay); cut != nil {
		cuts = append(cuts, cut)
	}
	return append(cuts, in.table.forecastPartition(stay))
}

// shared says whether nodes share some of the stages, which a cut does not tell.
func shared(stages []Stage) bool {
	return slices.ContainsFunc(stages, func(s Stage) bool { return len(s.Members) > 0 })
}

// beside is a cut of pipelines that stay and one more, the best of all other nodes; nil
// where they hold none.
func (w *reconciler) beside(out *Plan, in *inputs, stay []Stage) []placement.Stage {
	p, t := *out, *in
	t.cuts, t.trial, t.alone, t.layers = newWithheldByForm(), true, true, true
	t.without = slices.Clone(in.without)
	for _, s := range stay {
		t.without = append(t.without, s.Node)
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

// joined is the plan that runs with one more pipeline, which other nodes load while those
// that are there serve on; nil where that is not clearly faster.
func (w *reconciler) joined(out *Plan, in *inputs, now *Plan, step float64) *Plan {
	if w.pipelines(in.spec.Objective) == 1 || shared(now.Stages) {
		return nil
	}
	p, t := *out, *in
	t.cuts, t.before, t.stored = newWithheldByForm(), loadedPlan(in.spec, now), now.Stages[0].Stored
	cut := w.beside(out, &t, now.Stages)
	if cut == nil {
		return nil
	}
	var err error
	if t.best, _, err = w.placeWithinMemory(&p, &t); err != nil { // what could be had at all
		return nil
	}
	t.cuts, t.cut = newWithheldByForm(), cut
	_, problem, err := w.placeWithinMemory(&p, &t)
	if a, _ := w.partitionedLink(&p); err != nil || a != nil || p.Forecast.Step*(1+worth) > step || w.firstPipelineSeconds(&p) > each {
		return nil
	}
	p.InputDigest = problem.Digest()
	return &p
}

// spread are the numerics classes of a plan's pipelines, each as its stages have them.
func (p *Plan) spread() (classes []string) {
	for _, stages := range p.Pipelines() {
		var own []string
		for i := range stages {
			own = append(own, slices.Repeat([]string{stages[i].Class}, stages[i].Blocks)...)
		}
		classes = append(classes, strings.Join(own, " "))
	}
	return classes
}

// unlike is the sentence about pipelines that compute other bits than each other; empty
// where they compute the same.
func (p *Plan) unlike() string {
	all := p.spread()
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
