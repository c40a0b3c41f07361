// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// placeByShrinkingOthers places a deployment that does not fit by reducing other deployments to one pipeline
// each. It reduces them one at a time until the deployment fits. If that fails, it starts again and keeps
// their next pipeline instead. It returns err unchanged if nothing helps.
func (w *reconciler) placeByShrinkingOthers(out *Plan, in *inputs, err error) (*placement.Plan, placement.Problem, error) {
	next, why := maps.Clone(w.next), maps.Clone(w.why)
	for keep := 0; ; keep++ {
		tried, notes := false, []string(nil)
		for i := range w.specs {
			spec := &w.specs[i]
			q := w.plan(spec.Name)
			if spec.Name == in.spec.Name || q == nil || !q.isForSpec(spec) || keep >= len(q.Pipelines()) || len(q.Pipelines()) == 1 {
				continue
			}
			if !w.reduceToPipeline(spec, q, q.Pipelines()[keep], in.spec) {
				continue
			}
			tried, notes = true, append(notes, label(spec)+" is reduced to one pipeline to free memory for it")
			p, t := *out, *in
			t.withheld = newWithheldByForm()
			if best, problem, tryErr := w.fitAroundPartitions(&p, &t); tryErr == nil {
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

// reduceToPipeline gives a deployment a plan with only the pipeline stay, unchanged, and reports whether it could.
func (w *reconciler) reduceToPipeline(spec *Spec, now *Plan, stay []Stage, beneficiary *Spec) bool {
	if hasMembers(stay) {
		return false
	}
	p := draftPlan(spec, w.excludedNodes(spec, now))
	in, err := w.newInputs(&p, spec, p.Barred)
	if err != nil {
		return false
	}
	for i := range stay {
		stay[i].Pipeline = 0
	}
	in.before, in.partition, in.stored, in.alternates = loadedPlan(spec, now), in.table.forecastPartition(stay), stay[0].Stored, now.ByTurns
	_, problem, err := w.placeWithinMemory(&p, in)
	if err != nil {
		return false
	}
	p.InputDigest, p.Epoch = problem.Digest(), 1
	if old := w.stored[spec.Name]; old != nil {
		p.Epoch = old.Epoch + 1
	}
	w.next[spec.Name] = &p
	w.why[spec.Name] = cause{class: event.CauseRoom, text: label(beneficiary) + " needs the memory of a pipeline"}
	return true
}
