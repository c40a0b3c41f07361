// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"slices"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
)

// compare returns a row for the cluster as it is and for each change, under an objective. With usual, a workload that
// a change sets gets the model's usual reference image.
func (q *Question) compare(base *Placed, tables whatif.Tables, o placement.Objective, usual bool) ([]whatif.Row, error) {
	if isBrowser || len(q.Changes) == 0 || len(base.Forms) == 0 {
		return nil, nil
	}
	scenario := whatif.Scenario{Problem: base.Forms[0], Tables: tables}
	scenario.Problem.Objective = o
	opt := editOptions(scenario.Problem, base.Setup)
	opt.Place = func(s whatif.Scenario, changes []string) (*placement.Plan, error) {
		if len(changes) == 0 && o.Format() == base.Forms[0].Objective.Format() {
			return base.Plan, base.Err
		}
		placed := base
		if usual {
			s.Tables.Workload = q.completeWorkload(s.Tables.Workload)
		}
		if t := s.Tables; t.Workload != tables.Workload || t.DType != tables.DType || t.Stored != tables.Stored || t.Precision != tables.Precision {
			var err error
			if placed, err = q.Source.Place(t, base.Forms[0].Objective, q.Limits, Brief); err != nil {
				return nil, err
			}
		}
		return q.placeChanged(placed, o, changes)
	}
	return whatif.Compare(scenario, q.Changes, opt)
}

// placeChanged applies changes to each weight form and returns the fastest plan.
func (q *Question) placeChanged(base *Placed, o placement.Objective, changes []string) (*placement.Plan, error) {
	if len(base.Forms) == 0 {
		return nil, base.Err
	}
	forms, err := q.changedForms(base, o, changes)
	if err != nil {
		return nil, err
	}
	return placeForms(forms, func(*placement.Problem) {})
}

// changedForms returns the problem of each weight form after changes.
func (q *Question) changedForms(base *Placed, o placement.Objective, changes []string) (forms []placement.Problem, err error) {
	for _, p := range base.Forms {
		p.Objective = o
		q.Limits.tighten(&p.Constraints) // an added node may reach a limit
		if p, err = applyChanges(p, changes, base.Setup); err != nil {
			return nil, err
		}
		if p.Constraints.Split == placement.SplitTensor && base.TensorGroups != nil {
			p.Groups = base.TensorGroups
		}
		forms = append(forms, withoutIdleLimits(p))
	}
	return forms, nil
}

// applyChanges edits a problem. The setup gives added devices their rates. The zero setup keeps the catalogue's.
func applyChanges(p placement.Problem, changes []string, setup arithmetic.Setup) (_ placement.Problem, err error) {
	s := whatif.Scenario{Problem: p}
	for _, change := range changes {
		if s, err = whatif.Apply(s, change, editOptions(s.Problem, setup)); err != nil {
			return p, err
		}
	}
	return s.Problem, nil
}

// editOptions returns the options for editing a problem. They keep its block tables, because only the source can make
// others.
func editOptions(p placement.Problem, setup arithmetic.Setup) whatif.Options {
	// A live cluster expects a GPU to keep its output bit-identical under sequence parallelism until a test fails.
	anyRows := slices.ContainsFunc(p.Nodes, func(n placement.Node) bool {
		return slices.ContainsFunc(n.Devices, func(d placement.Device) bool { return d.BatchInvariant })
	})
	return whatif.Options{
		Device: func(name string) (placement.Device, error) {
			e, err := catalogue.Lookup(name)
			if err != nil {
				return placement.Device{}, err
			}
			d := e.Device("")
			d.BatchInvariant = anyRows
			if setup.Work.DType == "" { // the plain rates
				return d, nil
			}
			return setup.Device(d)
		},
		Table:     func(whatif.Tables) (placement.Model, []placement.Batch, error) { return p.Model, p.Batches, nil },
		Objective: placement.ParseObjective,
	}
}
