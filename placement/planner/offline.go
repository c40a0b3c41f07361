// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// Model makes the block tables of one model.
type Model interface {
	// Defaults fills in the model's own workload, compute dtype and storage dtype where t has none.
	Defaults(t whatif.Tables) whatif.Tables
	// Table returns the block table for size requests in one forward, and the number of forwards in flight.
	Table(t whatif.Tables, size int) (m placement.Model, inFlight int, err error)
	// Work describes the linear layers of one request by their stored formats.
	Work(t whatif.Tables) (arithmetic.Work, error)
	// MayDequantise reports whether the weights may be dequantised once, at load, if that is faster.
	MayDequantise(t whatif.Tables) bool
	// Usual returns the model's usual request.
	Usual() Usual
	// OnDiscreteGPUs returns the model for a cluster in which only discrete GPUs compute. It returns its receiver if
	// the block tables are the same there.
	OnDiscreteGPUs() Model
}

// Offline is the [Source] for a model on machines that a cluster file describes. Unless its constraints allow
// other numerics, its plans are those of a loader of ComfyUI.
type Offline struct {
	Model       Model
	Cluster     cluster.Cluster
	Constraints placement.Constraints
	Manual      Manual
	Arithmetic  arithmetic.Settings
	KeepStored  bool // weights are never dequantised at load
	// NoteNumerics adds a note to plans that a deployment gets only with other numerics than its default.
	NoteNumerics bool
	// KnowsInvariance is set if the devices are those of a live cluster, which reports the failed tests of batch
	// invariance. Other devices are assumed to pass.
	KnowsInvariance bool
	Budget          *placement.Budget // See [NewBudget]. Nil means no limit.
}

// Place implements [Source]. With [placement.NumericsTokens] it also tries the kernels that all GPUs have, as a
// coordinator does.
func (s *Offline) Place(t whatif.Tables, o placement.Objective, limits Limits, detail Detail) (*Placed, error) {
	own, err := s.placeWithKernels(t, o, limits, detail)
	if err != nil || s.Constraints.Numerics != placement.NumericsTokens {
		return own, err
	}
	limited := *s
	if limited.Arithmetic.Forced = own.Setup.ForcedForGroup(s.Cluster.Nodes); limited.Arithmetic.Forced == nil {
		return own, nil
	}
	shared, err := limited.placeWithKernels(t, o, limits, detail)
	if err != nil {
		return nil, err
	}
	hasMembers := func(s placement.Stage) bool { return len(s.Members) > 0 }
	if p := shared.Plan; p != nil && slices.ContainsFunc(p.Stages, hasMembers) && (own.Plan == nil || p.StepSeconds < own.Plan.StepSeconds) {
		return shared, nil
	}
	return own, nil
}

// placeWithKernels is [Offline.Place] with each device's own choice of kernels.
func (s *Offline) placeWithKernels(t whatif.Tables, o placement.Objective, limits Limits, detail Detail) (*Placed, error) {
	forms, baseline, err := s.forms(t, o)
	if err != nil {
		return nil, err
	}
	for i := range forms {
		forms[i] = limits.Apply(forms[i])
	}
	plan, form, err := Fastest(len(forms), func(i int) (*placement.Plan, error) {
		return Place(&forms[i], s.Manual, placement.Options{SkipLosses: detail != Explained})
	})
	if err != nil && !placement.IsInfeasible(err) {
		return nil, err
	}
	if detail != Brief {
		s.addLargestSize(err, t, o, limits)
	}
	p := forms[form]
	out := &Placed{Problem: p, Plan: plan, Err: err, Forms: forms, Model: p.Model.Name, DType: string(p.Model.ComputeDType), Stored: string(p.Model.StoredDType)}
	out.Baseline, out.FirstNode = baseline, s.Cluster.First
	if out.Setup, out.Machines = baseline.Setup, s.Cluster.Nodes; plan == nil {
		return out, nil
	}
	out.CodedForms = func(bits int) ([]placement.Problem, error) {
		coded := t
		coded.StateBits = bits
		return s.problems(coded, o, baseline.Setup)
	}
	for i := range plan.Stages {
		plan.Stages[i].Class += placement.StateClass(t.StateBits)
	}
	ImproveLosses(plan, forms, form)
	if s.NoteNumerics {
		_, out.Caveat = numericsCondition(plan, p.Constraints)
	}
	var slow []string
	if out.ComfyUIAlone, slow = baseline.Compare(o, plan.StepSeconds); detail != Brief {
		out.Notes = slices.Concat(slow, baseline.Notes(s.Cluster.Nodes), s.notes(p, plan))
	}
	if detail == Explained {
		out.Variants = s.fp8Variant(p, t)
	}
	return out, nil
}

// forms returns a problem for each weight form, the largest first, and the comparison with ComfyUI.
func (s *Offline) forms(t whatif.Tables, o placement.Objective) (forms []placement.Problem, b arithmetic.Baseline, err error) {
	b.Settings, b.Nodes = s.Arithmetic, s.Cluster.Nodes
	b.Precision = cmp.Or(kernels.Precision(t.Precision), b.Precision)
	exact := t // ComfyUI alone has no coded state
	exact.StateBits = 0
	if b.Work, err = s.Model.Work(exact); err != nil {
		return nil, b, err
	}
	b.InCodes = b.NeedsNoDequantising(b.Nodes)
	if forms, err = s.problems(exact, o, b.Setup); err != nil {
		return nil, b, err
	}
	b.Stored, b.MayDequantise = forms[len(forms)-1].Model, len(forms) > 1
	if b.Int8 && !b.Work.Model.Uses(kernels.Int8) {
		return nil, b, fmt.Errorf("compute int8: model %s is stored as %s, not as int8; leave compute out, or plan an int8 file of the model", b.Stored.Name, b.Stored.StoredDType)
	}
	if t.StateBits > 0 {
		forms, err = s.problems(t, o, b.Setup)
	}
	return forms, b, err
}

// problems returns a problem for each weight form, the largest first.
func (s *Offline) problems(t whatif.Tables, o placement.Objective, setup arithmetic.Setup) (forms []placement.Problem, err error) {
	stored, err := s.problem(t, o, setup)
	if err != nil {
		return nil, err
	}
	if !setup.Int8 && !setup.InCodes && !s.KeepStored && !s.Manual.isSet() && stored.Model.StoredDType != stored.Model.ComputeDType && s.Model.MayDequantise(t) {
		t.Stored = t.DType
		if wide, err := s.problem(t, o, setup); err == nil && wide.Model.Weights() > stored.Model.Weights() {
			forms = append(forms, wide)
		}
	}
	return append(forms, stored), nil
}

// asDeployed returns a source that counts the memory of discrete GPUs as a live cluster does, or s if that changes nothing.
func (s *Offline) asDeployed() *Offline {
	isDiscrete := func(d placement.Device) bool { return d.Kind == placement.KindGPU && !d.UnifiedMemory }
	computesInRAM := func(n placement.Node) bool { return len(n.Devices) > 0 && !slices.ContainsFunc(n.Devices, isDiscrete) }
	if m := s.Model.OnDiscreteGPUs(); m != s.Model && !s.Manual.isSet() && !slices.ContainsFunc(s.Cluster.Nodes, computesInRAM) {
		out := *s
		out.Model = m
		return &out
	}
	return s
}

func (s *Offline) problem(t whatif.Tables, o placement.Objective, setup arithmetic.Setup) (p placement.Problem, err error) {
	p = placement.Problem{Nodes: setup.Nodes(s.Cluster.Nodes), Links: s.Cluster.Links, Groups: s.Cluster.Groups, Objective: o, Constraints: s.Constraints}
	p.Budget = s.Budget
	if p.Model, p.Constraints.InFlight, err = s.Model.Table(t, 1); err != nil {
		return p, err
	}
	p.Model = setup.Table(p.Model)
	if !exceedsLoaderNumerics(s.Constraints) {
		p.Constraints = loaderConstraints(p, s.Model.Usual().IsPair)
		if !s.KnowsInvariance {
			assumeBatchInvariance(p.Nodes)
		}
	}
	const maxMicroBatch = 32
	for size := 1; o.Kind == placement.ObjectiveBatch && size <= min(o.Size, maxMicroBatch); size++ {
		if o.Size%size != 0 {
			continue
		}
		m, _, err := s.Model.Table(t, size)
		if err != nil {
			return p, err
		}
		p.Batches = append(p.Batches, placement.Batch{Size: size, Model: setup.Table(m)})
	}
	return p, nil
}

func (s *Offline) notes(p placement.Problem, plan *placement.Plan) (notes []string) {
	if why := plan.Int8KVNote(); p.Constraints.KV != "" && why != "" {
		notes = append(notes, why)
	}
	if note := plan.UnusedStateNote(); note != "" {
		notes = append(notes, note)
	}
	if note, _ := numericsCondition(plan, p.Constraints); note != "" && s.NoteNumerics {
		notes = append(notes, note)
	}
	if s.Model.Usual().IsRecorded {
		notes = append(notes, "it runs as a recorded model, which is split by layers only and needs PyTorch on the agents; ComfyUI's recording limits its speed")
	}
	if p.Objective.Kind == placement.ObjectiveLatency && s.Model.Usual().Guidance {
		notes = append(notes, guidanceNote(p))
	}
	return notes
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
	forms, _, err := s.forms(t, p.Objective)
	if err != nil || forms[len(forms)-1].Model.Weights() >= p.Model.Weights() {
		return nil
	}
	small := forms[len(forms)-1]
	p.Model, p.Batches, p.Nodes = small.Model, small.Batches, small.Nodes
	return []report.Variant{{Name: "weights stored in fp8", Problem: p}}
}
