// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"

	"github.com/distorch/distorch/placement"
)

// keepGain is how much slower a step may be with the stages that are loaded than
// with the best ones: 1 is twice. Agents hand loaded blocks of the same stages
// over, and would read all of them for others.
const keepGain = 1

// planToKeep returns the plan whose stages a deployment should keep if they can run: its plan from
// before its LoRAs changed. It may be nil.
func planToKeep(spec *Spec, now *Plan) *Plan {
	if now == nil || len(now.Stages) == 0 || now.of(spec) || now.DeploymentID != spec.ID || now.Model != spec.Model || spec.manual() {
		return nil
	}
	return now
}

// keepLoadedStages places the weights in their current form on their current stages, unless other
// stages are faster by more than keepGain.
func (w *reconciler) keepLoadedStages(in *inputs) (*placement.Plan, placement.Problem, int, error) {
	form := formPacked
	if in.keep.Stages[0].Stored {
		form = formStored
	}
	problem := w.problem(in, form)
	for i := range in.keep.Stages {
		if s := &in.keep.Stages[i]; w.node[s.Node] == nil || w.node[s.Node].Incarnation != s.Incarnation {
			return nil, problem, form, fmt.Errorf("node %s has nothing loaded any more", s.Name)
		}
	}
	current := &placement.Plan{Stages: in.table.forecastPartition(in.keep.Stages)}
	d, err := placement.Decide(problem, current, keepGain, placement.Options{})
	return d.Plan, problem, form, err
}
