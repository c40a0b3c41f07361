// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/internal/planner/arithmetic"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	"github.com/distorch/distorch/placement/byhand"
	"github.com/distorch/distorch/placement/report"
)

// Proposal is a plan and how it came about.
type Proposal struct {
	Plan        Plan
	Explanation string // for people; empty where there are no stages
	Report      *report.Report
	Err         error // why there are no stages
	// Answer is Report with the verdict and the rows of changes. Only [Proposal.Ask] sets it.
	Answer *planner.Report

	problem placement.Problem // that it answers
	placed  *placement.Plan
	state   *reconciler
	in      *inputs // nil if the spec is invalid

	snapshot Snapshot // with spec, the arguments of Propose
	spec     Spec
}

// Explain has the report say why, too: runner-up plans, what other programs' rules would
// take, and what would help most. That searches for as many plans again.
func (p *Proposal) Explain() (err error) {
	if p == nil || p.Report == nil {
		return nil
	}
	placed := p.describe()
	placed.Forms, _ = p.forms()
	p.Report, err = placed.Report(true, true)
	return err
}

// Infeasible reports whether an error of a proposal is about room: there may be
// some when nodes come or change.
func Infeasible(err error) bool {
	var short *allocation.FitError
	return placement.Infeasible(err) || errors.As(err, &short) || errors.Is(err, byhand.ErrNoGPU) || isParted(err)
}

// Propose places one deployment as Step would if nothing ran under its name,
// whether or not the snapshot has its spec. The memory that other deployments
// use is taken off, except that of cache entries, which would be evicted.
func Propose(s Snapshot, spec Spec) Proposal { return proposeWithin(s, spec, planner.Limits{}) }

// proposeWithin is Propose with limits on the size of the plan.
func proposeWithin(s Snapshot, spec Spec, limits planner.Limits) Proposal {
	w := newReconciler(s)
	w.releaseCache(&spec)
	p := w.nameHolders(&spec, w.proposeWithin(&spec, nil, limits))
	p.snapshot, p.spec = s, spec
	return *p
}

// propose places a deployment beside all others. It is nil when the plan that
// stands refused the same inputs.
func (w *reconciler) propose(spec *Spec, now *Plan) *Proposal {
	return w.proposeWithin(spec, now, planner.Limits{})
}

// proposeWithin is propose with limits on the size of the plan.
func (w *reconciler) proposeWithin(spec *Spec, now *Plan, limits planner.Limits) *Proposal {
	barred := w.excludedNodes(spec, now)
	out := &Proposal{Plan: draft(spec, barred)}
	refuse := func(err error) *Proposal {
		out.Err, out.Plan.Infeasible = err, err.Error()
		return out
	}
	in, err := w.inputs(&out.Plan, spec, barred)
	if err != nil {
		return refuse(err)
	}
	in.limits, out.state, out.in = limits, w, in
	if now != nil && w.staleReason(spec, now) == (cause{}) {
		in.barred = w.withFailedLoaders(spec, barred)
	}
	problem := w.problem(in, formPacked)
	out.Plan.InputDigest = problem.Digest()
	if now != nil && now.of(spec) && len(now.Stages) == 0 && now.InputDigest == out.Plan.InputDigest && slices.Equal(now.Barred, barred) {
		return nil
	}
	in.keep = planToKeep(spec, now)
	in.turns = in.keep != nil && in.keep.ByTurns
	in.before, in.part = cmp.Or(in.keep, loadedPlan(spec, now)), in.part.allowing(in.keep)
	best, problem, err := w.fitAroundPartitions(&out.Plan, in)
	if err != nil && in.keep != nil {
		in.keep, in.cuts, in.turns = nil, newWithheldByForm(), false
		best, problem, err = w.fitAroundPartitions(&out.Plan, in)
	}
	if err == nil {
		best, problem = w.preferClientMachine(&out.Plan, in, best, problem)
	}
	best, problem, err = w.repair(&out.Plan, in, best, problem, err)
	best, problem, err = w.share(&out.Plan, in, best, problem, err)
	if err != nil && Infeasible(err) {
		if b, p, still := w.placeByShrinkingOthers(&out.Plan, in, err); still == nil {
			best, problem, err = b, p, nil
		}
	}
	if err != nil {
		out.Plan.Stages, out.Plan.Forecast = nil, Forecast{} // of a try that did not fit
		return refuse(w.outOfMemoryError(&out.Plan, in, err))
	}
	if in.part.isRestricted() {
		out.Plan.IfLost = w.lossesOf(spec, &out.Plan)
	}
	if others := w.others(spec); len(others) > 0 && spec.Name == "" {
		out.Plan.Notes = append(out.Plan.Notes, "planned with the memory that is free beside "+strings.Join(others, ", "))
	}
	out.problem, out.placed = w.known(problem), best
	if out.Report, err = out.describe().Report(false, false); err != nil {
		return refuse(fmt.Errorf("%s: %w", label(spec), err))
	}
	out.Explanation = best.Explain() + out.Plan.ComfyUIAlone.Line() + "numerics: " + out.Plan.Numerics + "\n"
	return out
}

// known is a problem that says which agents give K and V in 8 bits though nobody asked for that:
// who explains a plan says what it would bring.
func (w *reconciler) known(p placement.Problem) placement.Problem {
	p.Nodes = slices.Clone(p.Nodes)
	for i := range p.Nodes {
		n := w.node[string(p.Nodes[i].ID)]
		p.Nodes[i].Wide = n == nil || !n.KV8
	}
	return p
}

// others are the names of the other deployments that are placed.
func (w *reconciler) others(spec *Spec) (names []string) {
	for i := range w.specs {
		name := w.specs[i].Name
		if p := w.plan(name); p != nil && len(p.Stages) > 0 && name != spec.Name {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// draft is a plan without stages.
func draft(spec *Spec, barred []Barred) Plan {
	p := Plan{
		Deployment: spec.Name, DeploymentID: spec.ID, Generation: spec.Generation,
		Model: spec.Model, Workload: spec.Workload, DType: spec.DType, Barred: barred, Fit: spec.Fit, Pair: spec.Pair, Objective: spec.Objective.Word(), KV: spec.KV,
		Precision: spec.planPrecision(), Recorded: spec.Recorded, PrefersReplicas: spec.PrefersReplicas,
	}
	if spec.manual() {
		p.Fit = string(placement.FitStrict)
	}
	p.Workload.InFlight = spec.Workload.inFlight()
	return p
}

// inputs are what a deployment is placed by; the draft gets what they say of the model.
func (w *reconciler) inputs(out *Plan, spec *Spec, barred []Barred) (*inputs, error) {
	out.Kernels = w.fixedKernels(spec)
	m := w.modelOf(spec)
	if m == nil {
		return nil, fmt.Errorf("%s: no model %s is known; put its file into a folder that --models names on a node", label(spec), spec.Model)
	}
	out.ModelName = m.Name
	if m.Graph == nil {
		return nil, fmt.Errorf("%s: model %s cannot be used: %s", label(spec), m.Name, m.Problem)
	}
	dtype := computeDType(spec, m)
	out.DType, out.Graph = dtype, m.Digest
	var suffix string
	var err error
	m, out.LoRAs, suffix, err = WithLoRAs(m, func(id string) *Model { return w.model[id] }, spec.LoRAs, dtype)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
	}
	if spec.Recorded != nil {
		suffix = ClassRecorded
	}
	choice, err := w.chooseKernels(out, spec, m, dtype)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
	}
	in := &inputs{spec: spec, model: m, dtype: dtype, barred: barred, suffix: suffix, cuts: newWithheldByForm(), kernelChoice: choice, part: w.partPlacementOf(spec)}
	if in.table, err = w.tableOf(spec, m, dtype, w.commonProductKernels(in)); err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
	}
	in.size, in.files = cmp.Or(m.Activation, activation(m.Graph, spec.Workload)), w.files(spec)
	return in, nil
}

// label names the deployment; a plan that is only asked for may have no name.
func label(spec *Spec) string {
	if spec.Name == "" {
		return "plan"
	}
	return "deployment " + spec.Name
}

func computeDType(spec *Spec, m *Model) string {
	switch {
	case spec.DType != "":
		return strings.ToLower(spec.DType)
	case m.DefaultDType != "":
		return strings.ToLower(m.DefaultDType)
	}
	return "bf16"
}

// tableOf is specialise with a cache. The search for evictions places one deployment several
// times, and its table takes longer than a placement.
func (w *reconciler) tableOf(spec *Spec, m *Model, dtype string, set kernels.Set) (t *costTable, err error) {
	key := fmt.Sprintf("%#v", []any{spec.Model, m.Digest, spec.LoRAs, spec.Workload, spec.Storage, spec.Compute, dtype, set})
	if w.tables[key] == nil {
		w.tables[key], err = specialise(spec, m, dtype, set)
	}
	return w.tables[key], err
}

func specialise(spec *Spec, m *Model, dtype string, set kernels.Set) (*costTable, error) {
	compute, err := tensor.ParseDType(strings.ToUpper(dtype))
	if err != nil {
		return nil, fmt.Errorf("compute dtype %q: use f32, bf16 or f16", dtype)
	}
	if err := families.CheckF16(m.Graph.Arch); err != nil && compute == tensor.F16 && spec.Recorded == nil {
		return nil, err
	}
	dims, err := m.Graph.Request(spec.Workload.Dims)
	if err != nil {
		return nil, fmt.Errorf("workload: %w", err)
	}
	p, err := graph.Specialise(m.Graph, dims, compute)
	if err != nil {
		return nil, fmt.Errorf("workload: %w", err)
	}
	as := weightFormats{storage: spec.Storage, compute: spec.Compute, kernels: set, products: m.Products}
	t, err := newCostTable(m.Name, p, m.Stored, as, spec.Workload.inFlight())
	if err != nil {
		return nil, fmt.Errorf("model %s: %w", m.Name, err)
	}
	if spec.Recorded != nil {
		t.groupBlocks()
	}
	if t.work = arithmetic.WorkOf(p, m.file()); spec.Storage != "" {
		t.work = t.work.StoredInFP8()
	}
	if merged := func(l LoRA) bool { return l.Mode == lora.Merge }; spec.Compute == ComputeInt8 && t.int8 == 0 && slices.ContainsFunc(spec.LoRAs, merged) {
		return nil, fmt.Errorf("compute int8: model %s has no layers of int8 codes but those that a merged LoRA changes; leave compute out, or add the LoRA (mode add)", m.Name)
	}
	if spec.Compute == ComputeInt8 && t.int8 == 0 {
		return nil, fmt.Errorf("compute int8: model %s has no layers of int8 codes; leave compute out, or take an int8 file of the model", m.Name)
	}
	return t, nil
}

func constraints(spec *Spec) placement.Constraints {
	c := placement.Constraints{
		Exclude: spec.Excludes, InFlight: 1,
		Fit: placement.Fit(spec.Fit), Reserve: bytesIn(spec.Reserve), Numerics: spec.numerics(),
		SameRows: spec.numerics() == placement.NumericsOne, KV: spec.KV,
	}
	c.Cut(spec.split())
	for _, p := range spec.Pins {
		c.Pins = append(c.Pins, placement.Pin{Node: p.Node, Ranged: true, First: p.First, Count: p.Blocks})
	}
	return c
}

// problem is what is to be placed, with weights resting in a form.
func (w *reconciler) problem(in *inputs, form int) placement.Problem {
	own := w.onlyOwn(in)
	slack := in.table.slack[form]
	if own {
		slack = 0
	}
	c := constraints(in.spec)
	if in.resident {
		c.Fit = placement.FitStrict
	}
	o := in.spec.Objective
	if in.alone {
		o = placement.Objective{}
	}
	c.MaxPipelines = w.pipelines(o)
	if in.spec.PrefersReplicas && !in.spans && in.cut == nil {
		c.MaxNodes = 1
	}
	if in.layers {
		c.Split = placement.SplitLayers
	}
	nodes, m := w.placementNodes(in, form, slack), in.table.model(form, own)
	if w.plain(in.dtype) || w.mustHoldAllStreams(in.model) {
		c.Exchange, m.Lesser = placement.ExchangeRows, 0
	} else if w.isHeadSplitInexact(in) {
		c.Exchange = placement.ExchangeRows
	}
	return in.limits.Apply(placement.Problem{Deployment: in.spec.Name, Model: m, Nodes: nodes, Links: w.partitionLinks(nodes), Groups: append(w.racks(nodes), w.islands(in, nodes)...), Objective: o, Constraints: c})
}

// onlyOwn says whether every node that may run the model does so on devices with
// memory of their own.
func (w *reconciler) onlyOwn(in *inputs) bool {
	for i := range w.nodes {
		n := &w.nodes[i]
		if _, _, has := w.readSource(in, n); !has {
			continue
		}
		computes := false
		for k := range n.Devices {
			_, rated := n.Devices[k].rates(in.dtype, 0)
			gone := slices.ContainsFunc(in.barred, func(b Barred) bool { return b.Node == n.ID && b.Device == n.Devices[k].Name })
			computes = computes || n.Devices[k].own() && rated && !gone
		}
		if !computes && in.kernelReason(n).Kind == "" && in.recordingReason(n).Kind == "" {
			return false
		}
	}
	_, compute, _ := strings.Cut(in.spec.Allocation, "#")
	return !strings.Contains(compute, cpu) || strings.Contains(compute, ";") // by hand the cpu may compute beside GPUs
}

// placeWithFallback is placeBestForm, with a fallback to a split by layers if no nodes can form the
// requested parallel group.
func (w *reconciler) placeWithFallback(in *inputs) (*placement.Plan, placement.Problem, int, error) {
	best, problem, form, err := w.placeBestForm(in)
	if in.spec.PrefersReplicas && !in.spans && Infeasible(err) {
		in.spans = true
		best, problem, form, err = w.placeBestForm(in)
	}
	if s := in.spec.split(); s != placement.SplitTokens && s != placement.SplitTensor || in.layers {
		return best, problem, form, err
	}
	if err != nil {
		if !Infeasible(err) {
			return best, problem, form, err
		}
		in.layers = true
		return w.placeBestForm(in)
	}
	alone := problem
	alone.Constraints.Split = placement.SplitLayers
	for i := range best.IfLost {
		if l := &best.IfLost[i]; !l.Continues {
			l.Continues, l.StepSeconds = survivesLoss(alone, l.Node)
		}
	}
	return best, problem, form, nil
}

// placeBestForm places packed weights and, where they are smaller, stored ones, and
// takes the faster plan. What a person wrote counts the bytes of the file.
func (w *reconciler) placeBestForm(in *inputs) (best *placement.Plan, problem placement.Problem, form int, err error) {
	if in.keep != nil {
		return w.keepLoadedStages(in)
	}
	if in.cut != nil {
		form = formPacked
		if in.stored {
			form = formStored
		}
		problem = w.problem(in, form)
		best, err = placement.Forecast(problem, in.cut, in.best, placement.Options{SkipLosses: in.trial})
		return best, problem, form, err
	}
	forms := in.forms()
	problems := make([]placement.Problem, len(forms))
	best, i, err := planner.Fastest(len(forms), func(i int) (*placement.Plan, error) {
		problems[i] = w.problem(in, forms[i])
		return w.place(in, &problems[i], forms[i])
	})
	if err != nil {
		return nil, problems[0], forms[0], err
	}
	planner.ImproveLosses(best, problems, i)
	return best, problems[i], forms[i], nil
}

// forms returns the weight forms that are worth placing, the largest first.
func (in *inputs) forms() []int {
	switch {
	case in.table.storage != "" || in.spec.manual() && in.table.smaller:
		return []int{formStored}
	case in.table.smaller:
		return []int{formPacked, formStored}
	}
	return []int{formPacked}
}

// place is place, with the memory of a misfit as its device has it: a stage is
// counted with regions that a device of its own memory leaves to RAM.
func (w *reconciler) place(in *inputs, p *placement.Problem, form int) (*placement.Plan, error) {
	manual := planner.Manual{Allocation: in.spec.Allocation, Compat: in.spec.Compat, VirtualVRAM: bytesIn(in.spec.VirtualVRAM)}
	best, err := planner.Place(p, manual, placement.Options{SkipLosses: in.trial})
	if _, ok := errors.AsType[*planner.ManualError](err); ok {
		return nil, fmt.Errorf("%s: %w", label(in.spec), err)
	}
	if misfit, ok := errors.AsType[*placement.MisfitError](err); ok {
		n := w.node[string(misfit.Stage.Node)]
		if d := n.device(misfit.Stage.Device); d != nil && d.own() {
			off := -bytesIn(d.Overhead)
			if !w.onlyOwn(in) {
				off += in.table.slack[form]
			}
			misfit.Stage.Peak -= off
			misfit.Stage.Available -= off
		}
	}
	return best, err
}

// survivesLoss reports whether the problem can be placed after a node fails.
func survivesLoss(problem placement.Problem, node placement.NodeID) (bool, float64) {
	problem.Nodes = slices.DeleteFunc(slices.Clone(problem.Nodes), func(n placement.Node) bool { return n.ID == node })
	p, err := planner.Place(&problem, planner.Manual{}, placement.Options{SkipLosses: true})
	if err != nil {
		return false, 0
	}
	return true, p.StepSeconds
}

// numerics is the sentence that says what the plan's bits equal.
func numerics(p *Plan) string {
	if text := p.unlike(); text != "" {
		return text
	}
	var classes, parts []string
	spans := map[string][]string{}
	stages := p.Pipelines()[0] // the others are alike
	for i := range stages {
		s := &stages[i]
		if len(spans[s.Class]) == 0 {
			classes = append(classes, s.Class)
		}
		spans[s.Class] = append(spans[s.Class], fmt.Sprintf("%d-%d", s.First, s.First+s.Blocks-1))
	}
	if len(classes) == 1 && placement.Shared(classes[0]) {
		return fmt.Sprintf("stable for this plan (%s)", classes[0])
	}
	if len(classes) == 1 {
		return fmt.Sprintf("equals one device (%s)", strings.Replace(classes[0], "/"+p.DType, "", 1))
	}
	for _, c := range classes {
		parts = append(parts, fmt.Sprintf("%s blocks %s", c, strings.Join(spans[c], " and ")))
	}
	return fmt.Sprintf("stable for this plan (%d classes: %s)", len(classes), strings.Join(parts, ", "))
}
