// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// placeByShrinkingOthers places a deployment that has no room, where others have several pipelines: one is
// enough for them. They go from one to the next, and each is left with as few as it takes. The
// error is the one that was, where that does not help.
func (w *reconciler) placeByShrinkingOthers(out *Plan, in *inputs, err error) (*placement.Plan, placement.Problem, error) {
	next, why := maps.Clone(w.next), maps.Clone(w.why)
	for keep := 0; ; keep++ {
		tried, notes := false, []string(nil)
		for i := range w.specs {
			spec := &w.specs[i]
			q := w.plan(spec.Name)
			if spec.Name == in.spec.Name || q == nil || !q.of(spec) || keep >= len(q.Pipelines()) || len(q.Pipelines()) == 1 {
				continue
			}
			if !w.reduce(spec, q, q.Pipelines()[keep], in.spec) {
				continue
			}
			tried, notes = true, append(notes, label(spec)+" gives up pipelines for it, and goes on by one")
			p, t := *out, *in
			t.cuts = newWithheldByForm()
			if best, problem, wrong := w.fitAroundPartitions(&p, &t); wrong == nil {
				p.Notes = append(p.Notes, notes...)
				*out, *in = p, t
				return best, problem, nil
			}
		}
		w.next, w.why = maps.Clone(next), maps.Clone(why)
		if !tried {
			return nil, placement.Problem{}, err
		}
	}
}

// reduce leaves a deployment one of its pipelines, as it is.
func (w *reconciler) reduce(spec *Spec, now *Plan, stay []Stage, others *Spec) bool {
	if shared(stay) {
		return false
	}
	p := draft(spec, w.excludedNodes(spec, now))
	in, err := w.inputs(&p, spec, p.Barred)
	if err != nil {
		return false
	}
	for i := range stay {
		stay[i].Pipeline = 0
	}
	in.before, in.cut, in.stored, in.turns = loadedPlan(spec, now), in.table.forecastPartition(stay), stay[0].Stored, now.ByTurns
	_, problem, err := w.placeWithinMemory(&p, in)
	if err != nil {
		return false
	}
	p.InputDigest, p.Epoch = problem.Digest(), 1
	if old := w.stored[spec.Name]; old != nil {
		p.Epoch = old.Epoch + 1
	}
	w.next[spec.Name] = &p
	w.why[spec.Name] = cause{class: event.CauseRoom, text: label(others) + " needs the memory of a pipeline"}
	return true
}
