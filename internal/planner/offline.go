// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// Model makes the block tables of one model.
type Model interface {
	// Defaults fills in the model's own workload, compute dtype and storage dtype where t has none.
	Defaults(t whatif.Tables) whatif.Tables
	// Table returns the block table for size requests in one forward, and the number of forwards in flight.
	Table(t whatif.Tables, size int) (m placement.Model, inFlight int, err error)
	// MayDequantise reports whether the weights may be dequantised once, at load, if that is faster.
	MayDequantise(t whatif.Tables) bool
	// Usual returns the model's usual request.
	Usual() Usual
}

// Offline is the [Source] for a model on machines that a cluster file describes.
type Offline struct {
	Model       Model
	Cluster     cluster.Cluster
	Constraints placement.Constraints
	Manual      Manual
	Int8        bool // int8 layers are multiplied as integers
	KeepStored  bool // weights are never dequantised at load
	// NoteNumerics adds a note to plans that a deployment gets only with other numerics than its default.
	NoteNumerics bool
}

// Place implements [Source].
func (s *Offline) Place(t whatif.Tables, o placement.Objective, limits Limits, detail Detail) (*Placed, error) {
	forms, err := s.forms(t, o)
	if err != nil {
		return nil, err
	}
	for i := range forms {
		forms[i] = limits.Apply(forms[i])
	}
	plan, form, err := Fastest(len(forms), func(i int) (*placement.Plan, error) {
		return Place(&forms[i], s.Manual, placement.Options{SkipLosses: detail != Explained})
	})
	if err != nil && !placement.Infeasible(err) {
		return nil, err
	}
	p := forms[form]
	out := &Placed{Problem: p, Plan: plan, Err: err, Forms: forms, Model: p.Model.Name, DType: string(p.Model.ComputeDType), Stored: string(p.Model.StoredDType)}
	if plan == nil {
		return out, nil
	}
	ImproveLosses(plan, forms, form)
	if s.NoteNumerics {
		_, out.Caveat = numericsCondition(plan, p.Constraints)
	}
	if detail != Brief {
		out.Notes = s.notes(p, plan)
	}
	if detail == Explained {
		out.Variants = s.fp8Variant(p, t)
	}
	return out, nil
}

// forms returns a problem for each weight form, the largest first.
func (s *Offline) forms(t whatif.Tables, o placement.Objective) ([]placement.Problem, error) {
	stored, err := s.problem(t, o)
	if err != nil {
		return nil, err
	}
	if !s.Int8 && !s.KeepStored && !s.Manual.isSet() && stored.Model.StoredDType != stored.Model.ComputeDType && s.Model.MayDequantise(t) {
		t.Stored = t.DType
		if wide, err := s.problem(t, o); err == nil && wide.Model.Weights() > stored.Model.Weights() {
			return []placement.Problem{wide, stored}, nil
		}
	}
	return []placement.Problem{stored}, nil
}

func (s *Offline) problem(t whatif.Tables, o placement.Objective) (p placement.Problem, err error) {
	p = placement.Problem{Nodes: s.Cluster.Nodes, Links: s.Cluster.Links, Groups: s.Cluster.Groups, Objective: o, Constraints: s.Constraints}
	if p.Model, p.Constraints.InFlight, err = s.table(t, 1); err != nil {
		return p, err
	}
	const maxMicroBatch = 32
	for size := 1; o.Kind == placement.ObjectiveBatch && size <= min(o.Size, maxMicroBatch); size++ {
		if o.Size%size != 0 {
			continue
		}
		m, _, err := s.table(t, size)
		if err != nil {
			return p, err
		}
		p.Batches = append(p.Batches, placement.Batch{Size: size, Model: m})
	}
	return p, nil
}

// table returns the model's block table. With Int8, blocks are used as they are stored.
func (s *Offline) table(t whatif.Tables, size int) (placement.Model, int, error) {
	m, inFlight, err := s.Model.Table(t, size)
	if err != nil || !s.Int8 {
		return m, inFlight, err
	}
	if !strings.HasPrefix(string(m.StoredDType), "i8") {
		return m, 0, fmt.Errorf("compute int8: model %s is stored as %s, not as int8; leave compute out, or plan an int8 file of the model", m.Name, m.StoredDType)
	}
	for i := range m.Runs {
		m.Runs[i].Block.Staging, m.Runs[i].Block.Expansion = 0, 0
	}
	return m, inFlight, nil
}

func (s *Offline) notes(p placement.Problem, plan *placement.Plan) (notes []string) {
	if why := plan.NotNarrow(); p.Constraints.KV != "" && why != "" {
		notes = append(notes, why)
	}
	if how, _ := numericsCondition(plan, p.Constraints); how != "" && s.NoteNumerics {
		notes = append(notes, "a deployment gets this plan "+how+"; --numerics stable shows what it gets otherwise")
	}
	if s.Int8 {
		notes = append(notes, "no int8 rates are known for these devices, so int8 products are counted at the rate of "+string(p.Model.ComputeDType))
	}
	if p.Objective.Kind == placement.ObjectiveLatency && s.Model.Usual().Guidance {
		notes = append(notes, guidanceNote(p))
	}
	return notes
}

// numericsCondition returns the condition under which a deployment gets a plan whose output may differ from one
// device's, as part of a note and as a sentence. Both are empty if a deployment always gets the plan.
func numericsCondition(plan *placement.Plan, c placement.Constraints) (note, caveat string) {
	has := func(is func(string) bool) bool {
		return slices.ContainsFunc(plan.Stages, func(s placement.Stage) bool { return is(s.Class) })
	}
	switch {
	case has(placement.SharedColumns) && c.Split != placement.SplitTensor && c.Split != placement.SplitSums:
		return "with --numerics any, as it has other bits than one device",
			"This speed needs a deployment with --numerics any, which changes the output slightly."
	case has(placement.SharedRows):
		return "if its devices keep their bits in a share, which they try when they load, or with --numerics any",
			"GPUs split a step only if a test at load shows identical output, or with --numerics any."
	}
	return "", ""
}

// guidanceNote states the time of a step with guidance, for a problem of one forward.
func guidanceNote(p placement.Problem) string {
	text := "this is one forward; a step with guidance runs 2"
	p.Objective.Kind = placement.ObjectivePair
	if plan, err := placement.Place(p, placement.Options{SkipLosses: true}); err == nil {
		text += fmt.Sprintf(": %s on %s", placement.PerStep(plan.StepSeconds), plan.Extent())
	}
	return text + " (--objective pair, as deployments have it)"
}

// fp8Variant returns the problem with weights in fp8, if they are larger now.
func (s *Offline) fp8Variant(p placement.Problem, t whatif.Tables) []report.Variant {
	t.Stored = "f8_e4m3"
	small, err := s.problem(t, p.Objective)
	if err != nil || small.Model.Weights() >= p.Model.Weights() {
		return nil
	}
	p.Model, p.Batches = small.Model, small.Batches
	return []report.Variant{{Name: "weights stored in fp8", Problem: p}}
}
