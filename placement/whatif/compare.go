// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package whatif

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
)

// Row is one scenario's plan, compared with the base.
type Row struct {
	Change      string                `json:"change"` // empty for the base
	Fits        bool                  `json:"fits"`
	StepSeconds float64               `json:"step_seconds,omitempty"`
	Delta       float64               `json:"delta,omitempty"` // relative to the base: -0.2 is a fifth less time
	Stages      int                   `json:"stages,omitempty"`
	Pipelines   int                   `json:"pipelines,omitempty"`
	Nodes       []string              `json:"nodes,omitempty"`
	Peak        placement.Bytes       `json:"peak_bytes,omitempty"` // the largest peak of its devices
	Certificate placement.Certificate `json:"certificate,omitzero"`
	Short       placement.Bytes       `json:"short_bytes,omitempty"` // missing memory, if it does not fit
	Why         string                `json:"why,omitempty"`
	OtherWork   bool                  `json:"other_work,omitempty"` // the change sets another objective, so the steps are not comparable
}

// Compare plans the base and each change alone. If there are several changes and none replaces another, it also
// plans all of them together. The first row is the base. A scenario that does not fit is a row. All other errors
// are those of [Apply] and [placement.Place].
func Compare(base Scenario, changes []string, opt Options) ([]Row, error) {
	applied, scenarios := [][]string{nil}, []Scenario{base}
	all, together := base, len(changes) > 1 && !hasAlternatives(changes)
	for _, c := range changes {
		s, err := Apply(base, c, opt)
		if err != nil {
			return nil, err
		}
		if together {
			if all, err = Apply(all, c, opt); err != nil {
				return nil, fmt.Errorf("after the changes before it: %w", err)
			}
		}
		applied, scenarios = append(applied, []string{c}), append(scenarios, s)
	}
	if together {
		applied, scenarios = append(applied, changes), append(scenarios, all)
	}
	var rows []Row
	for i, s := range scenarios {
		text := strings.Join(applied[i], "; ")
		r, err := newRow(opt.place(s, applied[i]))
		if err != nil {
			if text != "" {
				err = fmt.Errorf("what-if %q: %w", text, err)
			}
			return nil, err
		}
		r.Change, r.OtherWork = text, s.Problem.Objective != base.Problem.Objective
		if i > 0 && r.Fits && rows[0].Fits {
			r.Delta = r.StepSeconds/rows[0].StepSeconds - 1
		}
		rows = append(rows, r)
	}
	return rows, nil
}

// hasAlternatives reports whether two changes set the same thing, such as two devices to choose from.
func hasAlternatives(changes []string) bool {
	seen := map[string]bool{}
	for _, c := range changes {
		for edit := range strings.SplitSeq(c, ";") {
			what, _, named := strings.Cut(edit, ": ")
			if !named {
				what, _, named = strings.Cut(edit, "=")
			}
			what = strings.Join(strings.Fields(strings.ToLower(what)), " ")
			if named && seen[what] {
				return true
			}
			seen[what] = named
		}
	}
	return false
}

func (o Options) place(s Scenario, changes []string) (*placement.Plan, error) {
	if o.Place != nil {
		return o.Place(s, changes)
	}
	return placement.Place(s.Problem, placement.Options{SkipLosses: true})
}

// newRow converts the result of a placement. A scenario that does not fit is a row, not an error.
func newRow(plan *placement.Plan, err error) (Row, error) {
	if err != nil {
		if !placement.IsInfeasible(err) {
			return Row{}, err
		}
		return refused(err), nil
	}
	r := Row{
		Fits: true, StepSeconds: plan.StepSeconds, Stages: len(plan.Stages), Pipelines: max(1, len(plan.Pipelines)), Certificate: plan.Certificate,
	}
	for _, s := range plan.Stages {
		r.Peak = max(r.Peak, s.Peak)
		names := []string{s.Name}
		for _, m := range s.Members {
			names, r.Peak = append(names, m.Name), max(r.Peak, m.Peak)
		}
		for _, name := range names {
			if !slices.Contains(r.Nodes, name) {
				r.Nodes = append(r.Nodes, name)
			}
		}
	}
	return r, nil
}

// Header names the columns of [Row.Cells].
func Header() []string {
	return []string{"CHANGE", "STEP", "DELTA", "STAGES", "NODES", "PEAK", "CERTIFICATE"}
}

// Cells returns the row's cells for a table.
func (r Row) Cells() []string {
	name := r.Change
	if name == "" {
		name = "as it is"
	}
	if !r.Fits {
		return []string{name, "does not fit", "", "", "", "", r.Why}
	}
	delta := ""
	switch {
	case r.OtherWork:
		delta = "other work"
	case r.Change != "" && math.Abs(r.Delta) < 0.0005:
		delta = "="
	case r.Change != "":
		delta = fmt.Sprintf("%+.1f %%", 100*r.Delta)
	}
	stages := fmt.Sprint(r.Stages)
	if r.Pipelines > 1 {
		stages += fmt.Sprintf(" in %d pipelines", r.Pipelines)
	}
	certificate := "optimal"
	if !r.Certificate.Optimal {
		certificate = fmt.Sprintf("gap %.2f %%", 100*r.Certificate.Gap)
	}
	return []string{name, placement.PerStep(r.StepSeconds), delta, stages, plaintext.List(r.Nodes, 4), bytesize.Memory(r.Peak), certificate}
}

// refused returns the row of a scenario that does not fit.
func refused(err error) Row {
	if nowhere, ok := errors.AsType[*placement.InfeasibleError](err); ok {
		why := nowhere.Why
		if nowhere.Short > 0 && nowhere.ShortNode != "" {
			why = nowhere.Short.String() + " short"
		}
		return Row{Short: nowhere.Short, Why: why}
	}
	return Row{Why: err.Error()}
}
