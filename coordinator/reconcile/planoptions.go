// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"path"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
)

// Ask has the planner answer a question about a result of [Propose]. Every request that the planner considers is
// placed as a deployment would be. stored, if set, is the dtype that the model's file is assumed to have.
//
// It returns the proposal that the answer describes, with Answer set. A model that does not fit is no error here: the
// proposal's Err says so.
func (p *Proposal) Ask(opt planner.Options, stored placement.DType) (*Proposal, error) {
	if p.in == nil {
		return nil, p.Err
	}
	source := &liveSource{first: p, proposals: map[liveRequest]*Proposal{}, budget: planner.NewBudget(opt)}
	source.params, _ = families.Params(p.in.model.Arch, p.in.model.Params) // nil for a family of a newer build
	var loras []string
	for _, l := range p.spec.LoRAs {
		loras = append(loras, l.Name)
	}
	q := planner.Question{
		Source: source, Objective: p.spec.Objective, Options: p.state.withClientMachine(opt, p.spec.ComfyUI), Usual: planner.UsualRequest(source.params, path.Base(p.Plan.ModelName), loras...),
		Tables: whatif.Tables{Workload: planner.FormatWorkload(p.spec.Workload.Dims), DType: placement.DType(p.Plan.DType), Stored: stored},
	}
	source.proposals[liveRequest{q.Tables.Workload, q.Tables.DType, "", "", q.Objective.Format(), planner.Limits{}}] = p
	if future := p.state.futureHolders(&p.spec); len(future) > 0 || p.spec.PrefersReplicas {
		later := *p
		later.snapshot.Holders, later.spec.PrefersReplicas = slices.Concat(p.snapshot.Holders, future), false
		q.VerdictSource = &liveSource{first: &later, params: source.params, proposals: map[liveRequest]*Proposal{}, budget: source.budget}
	}
	answer, err := planner.Answer(q)
	if answer == nil {
		return nil, err
	}
	tables, objective := q.Reported()
	reported, err := source.propose(tables, objective, opt.Limits)
	if err != nil {
		return nil, err
	}
	reported.Answer, reported.Report = answer, answer.Plan
	return reported, nil
}

// liveSource is the [planner.Source] for a live cluster.
type liveSource struct {
	first     *Proposal
	params    arch.Params
	proposals map[liveRequest]*Proposal // a cache
	// budget limits only the comparisons. A proposal is searched in full, so that it equals a deployment's plan.
	budget *placement.Budget
}

type liveRequest struct {
	workload      string
	dtype, stored placement.DType
	precision     string // empty: the spec's
	objective     string
	limits        planner.Limits
}

// Place implements [planner.Source]. A proposal always has all details.
func (s *liveSource) Place(t whatif.Tables, o placement.Objective, limits planner.Limits, _ planner.Detail) (*planner.Placed, error) {
	if err := s.budget.Err(); err != nil {
		return nil, err
	}
	p, err := s.propose(t, o, limits)
	if err != nil {
		return nil, err
	}
	out := p.describe()
	out.Problem.Budget = s.budget
	out.Machines = p.state.listMachines(p.spec.ComfyUI)
	for _, machine := range out.Machines {
		if s.first.state.holderOf(p.spec.Model, string(machine.ID)) != nil {
			out.Holders = append(out.Holders, machine.Label())
		}
	}
	out.FileBytes = bytesIn(p.in.model.FileBytes)
	out.Baseline = p.state.comfyUIBaseline(p.in)
	if p.Err == nil || placement.IsInfeasible(p.Err) && !p.spec.isManual() {
		out.Forms, out.TensorGroups = p.forms()
		s.shareBudget(out.Forms)
		out.CodedForms = func(bits int) ([]placement.Problem, error) {
			forms, err := p.codedForms(bits)
			s.shareBudget(forms)
			return forms, err
		}
	}
	return out, nil
}

func (s *liveSource) shareBudget(problems []placement.Problem) {
	for i := range problems {
		problems[i].Budget = s.budget
	}
}

// codedForms implements [planner.Placed.CodedForms].
func (p *Proposal) codedForms(bits int) (problems []placement.Problem, err error) {
	coded := *p
	if coded.in, err = p.state.withStateBits(p.in, bits); err == nil {
		problems, _ = coded.forms()
	}
	return problems, err
}

// withStateBits returns the inputs of the same deployment with other state bits.
func (w *reconciler) withStateBits(in *inputs, bits int) (*inputs, error) {
	if bits == in.spec.StateBits {
		return in, nil
	}
	spec := *in.spec
	spec.StateBits = bits
	return w.newInputs(&Plan{}, &spec, in.barred)
}

// propose places the first proposal's spec for another request.
func (s *liveSource) propose(t whatif.Tables, o placement.Objective, limits planner.Limits) (*Proposal, error) {
	key := liveRequest{t.Workload, t.DType, t.Stored, t.Precision, o.Format(), limits}
	if p := s.proposals[key]; p != nil {
		return p, nil
	}
	spec, snapshot := s.first.spec, s.first.snapshot
	spec.DType, spec.Objective = string(t.DType), o
	spec.Precision = cmp.Or(kernels.Precision(t.Precision), spec.Precision)
	if t.Workload != planner.FormatWorkload(spec.Workload.Dims) {
		dims, inFlight, err := planner.ParseWorkload(t.Workload)
		if err != nil {
			return nil, err
		}
		if s.params != nil {
			dims = families.Workload(s.params, dims)
		}
		spec.Workload.Dims, spec.Workload.InFlight = dims, cmp.Or(int(inFlight), spec.Workload.InFlight)
	}
	snapshot.Models = slices.Clone(snapshot.Models)
	for i := range snapshot.Models {
		if m := &snapshot.Models[i]; m.ID == spec.Model {
			if err := m.convertStored(t.Stored); err != nil {
				return nil, err
			}
		}
	}
	p := proposeWithin(snapshot, spec, limits)
	if p.Err != nil && !Infeasible(p.Err) {
		return nil, p.Err
	}
	s.proposals[key] = &p
	return &p, nil
}

// convertStored gives a model the dtypes that a file of another format would have. The empty format changes nothing.
func (m *Model) convertStored(format placement.DType) error {
	stored, _, err := arithmetic.ConvertStored(m.Graph, m.Stored, format)
	if err != nil {
		return fmt.Errorf("model %s: %w", m.Name, err)
	}
	m.Stored, m.Products = stored, arithmetic.ConvertProducts(m.Products, m.Stored, stored)
	return nil
}

// describe returns the proposal in the planner's terms, without forms.
func (p *Proposal) describe() *planner.Placed {
	return &planner.Placed{
		Problem: p.problem, Plan: p.placed, Err: p.Err, Notes: p.Plan.Notes, Numerics: p.Plan.Numerics,
		Model: p.Plan.ModelName, DType: p.Plan.DType, Stored: string(p.in.table.stored.StoredDType),
		Setup: p.in.setup(), ComfyUIAlone: p.Plan.ComfyUIAlone,
	}
}

// forms returns the proposal's problem for each weight form, and the groups for forced tensor parallelism. The
// problems allow as many pipelines as a deployment for a queue would, because comparisons change the objective.
func (p *Proposal) forms() (problems []placement.Problem, tensorGroups []placement.Group) {
	in, spec := *p.in, *p.in.spec
	in.spec, spec.Objective = &spec, placement.Objective{Kind: placement.ObjectiveThroughput}
	for _, form := range in.forms() {
		problem := p.state.placementProblem(&in, form)
		problem.Objective, problem.Constraints.Allocation = p.spec.Objective, p.problem.Constraints.Allocation
		problems = append(problems, problem)
	}
	spec.Split, spec.Pins, in.layersOnly = string(placement.SplitTensor), nil, false
	return problems, p.state.placementProblem(&in, formPacked).Groups
}
