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
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	"github.com/distorch/distorch/placement/byhand"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/planner/workflow"
	"github.com/distorch/distorch/placement/report"
)

// Proposal is the result of one search: a plan with its explanation.
type Proposal struct {
	Plan        Plan
	Explanation string // for users; empty if there are no stages
	Report      *report.Report
	Err         error // why there are no stages
	// Answer is Report with the verdict and the rows of changes. Only [Proposal.Ask] sets it.
	Answer *planner.Report

	problem placement.Problem // the problem that the plan solves
	placed  *placement.Plan
	state   *reconciler
	in      *inputs // nil if the spec is invalid

	snapshot Snapshot // with spec, the arguments of Propose
	spec     Spec
}

// Explain adds the reasons to the report: runner-up plans, the times under other programs' placement rules,
// and the most useful upgrades. Each of them needs another search.
func (p *Proposal) Explain() (err error) {
	if p == nil || p.Report == nil {
		return nil
	}
	placed := p.describe()
	placed.Forms, _ = p.forms()
	p.Report, err = placed.Report(true, true)
	return err
}

// Infeasible reports whether a proposal's error means that the deployment does not fit on the current nodes.
// It may fit after nodes join or change.
func Infeasible(err error) bool {
	var short *allocation.FitError
	return placement.IsInfeasible(err) || errors.As(err, &short) || errors.Is(err, byhand.ErrNoGPU) || isPartedError(err) || errors.Is(err, errPaused) ||
		errors.Is(err, errOtherProtocol) || errors.Is(err, errSharedRAM)
}

// Propose places one deployment as Step would if nothing ran under its name, whether or not the snapshot has
// its spec. It subtracts the memory that other deployments use, except that of cache entries, which would be
// evicted.
func Propose(s Snapshot, spec Spec) Proposal { return proposeWithin(s, spec, planner.Limits{}) }

// proposeWithin is Propose with limits on the size of the plan.
func proposeWithin(s Snapshot, spec Spec, limits planner.Limits) Proposal {
	w := newReconciler(s)
	w.releaseCache(&spec)
	p := w.refuseForSharedRAM(&spec, nil)
	if p == nil {
		p = w.explainMemoryUse(&spec, w.proposeWithin(&spec, nil, limits))
	}
	w.explainPause(&spec, p)
	p.snapshot, p.spec = s, spec
	return *p
}

// propose places a deployment beside all others. It returns nil if the current plan is already a refusal of
// the same inputs.
func (w *reconciler) propose(spec *Spec, now *Plan) *Proposal {
	return w.proposeWithin(spec, now, planner.Limits{})
}

// proposeWithin is propose with limits on the size of the plan.
func (w *reconciler) proposeWithin(spec *Spec, now *Plan, limits planner.Limits) *Proposal {
	barred := w.excludedNodes(spec, now)
	out := &Proposal{Plan: draftPlan(spec, barred)}
	refuse := func(err error) *Proposal {
		out.Err, out.Plan.Infeasible = err, err.Error()
		return out
	}
	in, err := w.newInputs(&out.Plan, spec, barred)
	if err != nil {
		return refuse(err)
	}
	in.limits, out.state, out.in = limits, w, in
	if now != nil && w.staleReason(spec, now) == (cause{}) {
		in.barred = w.withFailedLoaders(spec, barred)
	}
	problem := w.placementProblem(in, formPacked)
	out.Plan.InputDigest = problem.Digest()
	if now != nil && now.isForSpec(spec) && len(now.Stages) == 0 && now.InputDigest == out.Plan.InputDigest && slices.Equal(now.Barred, barred) && !now.Paused {
		return nil
	}
	if in.keep = planToKeep(spec, now); in.keep != nil && w.isContended(in.keep) {
		in.keep = nil
	}
	in.alternates = in.keep != nil && in.keep.ByTurns
	in.before, in.part = cmp.Or(in.keep, loadedPlan(spec, now)), in.part.allowing(in.keep)
	best, problem, err := w.fitAroundPartitions(&out.Plan, in)
	if err != nil && in.keep != nil {
		in.keep, in.withheld, in.alternates = nil, newWithheldByForm(), false
		best, problem, err = w.fitAroundPartitions(&out.Plan, in)
	}
	if err == nil {
		best, problem = w.preferPairWithoutSwap(&out.Plan, in, best, problem)
		best, problem = w.preferClientMachine(&out.Plan, in, best, problem)
	}
	best, problem, err = w.preferRepair(&out.Plan, in, best, problem, err)
	best, problem, err = w.preferAlternating(&out.Plan, in, best, problem, err)
	if Infeasible(err) && in.copying != nil { // the first model of a pair may fit where the second does not
		in.copying, in.withheld = nil, newWithheldByForm()
		best, problem, err = w.fitAroundPartitions(&out.Plan, in)
	}
	if err != nil && Infeasible(err) {
		if b, p, shrinkErr := w.placeByShrinkingOthers(&out.Plan, in, err); shrinkErr == nil {
			best, problem, err = b, p, nil
		}
	}
	if err != nil {
		out.Plan.Stages, out.Plan.Forecast = nil, Forecast{} // left over from an attempt that did not fit
		return refuse(w.outOfMemoryError(&out.Plan, in, err))
	}
	best, problem = w.preferLoadedClass(&out.Plan, in, best, problem)
	if in.part.isRestricted() {
		out.Plan.IfLost = w.lossesOf(spec, &out.Plan)
	}
	if others := w.otherDeployments(spec); len(others) > 0 && spec.Name == "" {
		out.Plan.Notes = append(out.Plan.Notes, "planned with the memory that is free beside "+strings.Join(others, ", "))
	}
	out.problem, out.placed = problem, best
	if out.Report, err = out.describe().Report(false, false); err != nil {
		return refuse(fmt.Errorf("%s: %w", label(spec), err))
	}
	out.Explanation = best.Explain() + out.Plan.ComfyUIAlone.Line() + "numerics: " + out.Plan.Numerics + "\n"
	return out
}

// otherDeployments returns the sorted names of the other deployments that have stages.
func (w *reconciler) otherDeployments(spec *Spec) (names []string) {
	for i := range w.specs {
		name := w.specs[i].Name
		if p := w.plan(name); p != nil && len(p.Stages) > 0 && name != spec.Name {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// draftPlan returns a plan without stages, with the settings of the spec.
func draftPlan(spec *Spec, barred []Barred) Plan {
	p := Plan{
		Deployment: spec.Name, DeploymentID: spec.ID, Generation: spec.Generation,
		Model: spec.Model, Workload: spec.Workload, DType: spec.DType, Barred: barred, Fit: spec.Fit, Pair: spec.Pair, Objective: spec.Objective.Format(), KV: spec.KV,
		Precision: spec.planPrecision(), Recorded: spec.Recorded, PrefersReplicas: spec.PrefersReplicas, StateBits: spec.StateBits,
		Causal: spec.Causal,
	}
	if spec.isManual() {
		p.Fit = string(placement.FitStrict)
	}
	p.Workload.InFlight = spec.Workload.inFlight()
	return p
}

// newInputs returns the inputs for placing a deployment. It also sets the model's name, dtype, graph, LoRAs
// and kernels in the draft out.
func (w *reconciler) newInputs(out *Plan, spec *Spec, barred []Barred) (*inputs, error) {
	in, err := w.newInputsWithoutTable(out, spec, barred)
	if err != nil {
		return nil, err
	}
	if in.table, err = w.tableOf(spec, in.model, in.dtype, w.commonProductKernels(in)); err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
	}
	in.staysInFP8, in.copying = in.isFP8EncoderInF32() || w.isPairTooLargeToDequantise(in), w.localStartOf(spec).copying
	return in, nil
}

// newInputsWithoutTable is newInputs without the cost table, which takes most of its time.
func (w *reconciler) newInputsWithoutTable(out *Plan, spec *Spec, barred []Barred) (*inputs, error) {
	out.Kernels = w.fixedKernels(spec)
	m := w.modelOf(spec)
	if m == nil {
		return nil, fmt.Errorf("%s: no model %s is known; put its file into a folder that --models names on a node", label(spec), spec.Model)
	}
	out.ModelName = m.Name
	if m.Graph == nil {
		return nil, fmt.Errorf("%s: model %s cannot be used: %s", label(spec), m.Name, m.Problem)
	}
	if err := checkCacheSettings(spec, m); err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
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
	if m, err = WithCodedState(m, spec.StateBits); err != nil {
		return nil, fmt.Errorf("%s: %w", label(spec), err)
	}
	suffix += placement.StateClass(spec.StateBits)
	in := &inputs{spec: spec, model: m, dtype: dtype, barred: barred, classSuffix: suffix, withheld: newWithheldByForm(), kernelChoice: choice, part: w.partPlacementOf(spec)}
	in.layersOnly = m.Graph.HasCaches()
	in.activationSize, in.files = cmp.Or(m.Activation, largestActivation(m.Graph, spec.Workload)), w.filesOf(spec)
	return in, nil
}

// label returns the deployment's name for messages. A dry run may have no name.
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

// tableOf is buildCostTable with a cache. The search for evictions places one deployment several times, and
// building its table takes longer than a placement.
func (w *reconciler) tableOf(spec *Spec, m *Model, dtype string, set kernels.Set) (t *costTable, err error) {
	key := fmt.Sprintf("%#v", []any{spec.Model, m.Digest, spec.LoRAs, spec.Workload, spec.Storage, spec.Compute, spec.StateBits, dtype, set})
	if w.tables[key] == nil {
		w.tables[key], err = buildCostTable(spec, m, dtype, set)
	}
	return w.tables[key], err
}

func buildCostTable(spec *Spec, m *Model, dtype string, set kernels.Set) (*costTable, error) {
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
	if merged := func(l LoRA) bool { return l.Mode == lora.Merge }; spec.Compute == ComputeInt8 && t.int8Fraction == 0 && slices.ContainsFunc(spec.LoRAs, merged) {
		return nil, fmt.Errorf("compute int8: model %s has no layers of int8 codes but those that a merged LoRA changes; leave compute out, or add the LoRA (mode add)", m.Name)
	}
	if spec.Compute == ComputeInt8 && t.int8Fraction == 0 {
		return nil, fmt.Errorf("compute int8: model %s has no layers of int8 codes; leave compute out, or take an int8 file of the model", m.Name)
	}
	return t, nil
}

func constraintsOf(spec *Spec) placement.Constraints {
	c := placement.Constraints{
		Exclude: spec.Excludes, InFlight: 1,
		Fit: placement.Fit(spec.Fit), Reserve: bytesIn(spec.Reserve), Numerics: spec.numerics(),
		BitIdentical: spec.numerics() == placement.NumericsOne, KV: spec.KV,
	}
	if c.SetSplit(spec.split()); spec.Pair != "" && c.Split == placement.SplitAuto {
		c.MaxDegree = 1 // tensor-parallel ranks cannot take turns
	}
	for _, p := range spec.Pins {
		c.Pins = append(c.Pins, placement.Pin{Node: p.Node, Ranged: true, First: p.First, Count: p.Blocks})
	}
	return c
}

// placementProblem returns the problem for package placement, with the weights in the given form.
func (w *reconciler) placementProblem(in *inputs, form int) placement.Problem {
	onlyDiscrete := w.usesOnlyDiscreteGPUs(in)
	slack := in.table.slack[form]
	if onlyDiscrete {
		slack = 0
	}
	c := constraintsOf(in.spec)
	if in.residentOnly {
		c.Fit = placement.FitStrict
	}
	o := in.spec.Objective
	if in.onePipeline {
		o = placement.Objective{}
	}
	c.MaxPipelines = maxPipelines(o)
	if in.spec.PrefersReplicas && !in.maySpanNodes && in.partition == nil {
		c.MaxNodes = 1
	}
	if in.layersOnly {
		c.Split = placement.SplitLayers
	}
	nodes, m := w.placementNodes(in, form, slack), in.table.model(form, onlyDiscrete)
	if w.isHeadSplitInexact(in) {
		c.Exchange = placement.ExchangeRows
	}
	return in.limits.Apply(placement.Problem{Deployment: in.spec.Name, Model: m, Nodes: nodes, Links: w.partitionLinks(nodes), Groups: append(w.rackGroups(nodes), w.islandGroups(in, nodes)...), Objective: o, Constraints: c})
}

// usesOnlyDiscreteGPUs reports whether every node that may run the model computes on discrete GPUs.
func (w *reconciler) usesOnlyDiscreteGPUs(in *inputs) bool {
	for i := range w.nodes {
		n := &w.nodes[i]
		if _, _, has := w.readSource(in, n); !has {
			continue
		}
		computes := false
		for k := range n.Devices {
			_, rated := n.Devices[k].rates(in.dtype, 0)
			gone := slices.ContainsFunc(in.barred, func(b Barred) bool { return b.Node == n.ID && b.Device == n.Devices[k].Name })
			computes = computes || n.Devices[k].isDiscrete() && rated && !gone
		}
		if !computes && in.kernelReason(n).Kind == "" && in.recordingReason(n).Kind == "" {
			return false
		}
	}
	_, compute, _ := strings.Cut(in.spec.Allocation, "#")
	return !strings.Contains(compute, cpu) || strings.Contains(compute, ";") // a manual allocation may let the CPU compute beside GPUs
}

// placeWithFallback is placeBestForm, with a fallback to a split by layers if no nodes can form the
// requested parallel group.
func (w *reconciler) placeWithFallback(in *inputs) (*placement.Plan, placement.Problem, int, error) {
	best, problem, form, err := w.placeBestForm(in)
	if in.spec.PrefersReplicas && !in.maySpanNodes && Infeasible(err) {
		in.maySpanNodes = true
		best, problem, form, err = w.placeBestForm(in)
	}
	if s := in.spec.split(); s != placement.SplitTokens && s != placement.SplitTensor || in.layersOnly {
		return best, problem, form, err
	}
	if err != nil {
		if !Infeasible(err) {
			return best, problem, form, err
		}
		in.layersOnly = true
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

// placeBestForm places the packed weights and, if they are smaller, the stored ones, and returns the faster
// plan. A manual allocation refers to the bytes of the file.
func (w *reconciler) placeBestForm(in *inputs) (best *placement.Plan, problem placement.Problem, form int, err error) {
	if in.keep != nil {
		return w.keepLoadedStages(in)
	}
	if in.partition != nil {
		form = formPacked
		if in.stored {
			form = formStored
		}
		problem = w.placementProblem(in, form)
		best, err = placement.Forecast(problem, in.partition, in.best, placement.Options{SkipLosses: in.isTrial})
		return best, problem, form, err
	}
	forms := in.forms()
	problems := make([]placement.Problem, len(forms))
	best, i, err := planner.Fastest(len(forms), func(i int) (*placement.Plan, error) {
		problems[i] = w.placementProblem(in, forms[i])
		return w.solveProblem(in, &problems[i], forms[i])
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
	case in.table.storage != "" || in.spec.isManual() && in.table.storedIsSmaller || in.staysInFP8:
		return []int{formStored}
	case in.table.storedIsSmaller && (in.formOf != nil && in.formOf.Stored || in.part != nil && in.part.isStored):
		return []int{formStored}
	case in.table.storedIsSmaller && in.formOf == nil:
		return []int{formPacked, formStored}
	}
	return []int{formPacked}
}

// isFP8EncoderInF32 reports whether the deployment is a text encoder that reads fp8 weights in f32. It runs once per
// image, which does not repay up to four times the memory.
func (in *inputs) isFP8EncoderInF32() bool {
	t := in.table
	return in.spec.role() == workflow.TextEncoder && strings.HasPrefix(string(t.stored.StoredDType), "f8") && t.packed.Weights() > 2*t.stored.Weights()
}

// solveProblem calls planner.Place, and corrects the sizes in a StageTooLargeError to those of the device. Placement
// omits a discrete GPU's overhead, and counts buffers that such a GPU keeps in RAM.
func (w *reconciler) solveProblem(in *inputs, p *placement.Problem, form int) (*placement.Plan, error) {
	manual := planner.Manual{Allocation: in.spec.Allocation, Compat: in.spec.Compat, VirtualVRAM: bytesIn(in.spec.VirtualVRAM)}
	best, err := planner.Place(p, manual, placement.Options{SkipLosses: in.isTrial})
	if _, ok := errors.AsType[*planner.ManualError](err); ok {
		return nil, fmt.Errorf("%s: %w", label(in.spec), err)
	}
	if misfit, ok := errors.AsType[*placement.StageTooLargeError](err); ok {
		n := w.node[string(misfit.Stage.Node)]
		if d := n.device(misfit.Stage.Device); d != nil && d.isDiscrete() {
			off := -bytesIn(d.Overhead)
			if !w.usesOnlyDiscreteGPUs(in) {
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

// describeNumerics returns the sentence that tells users whether the plan's output is bit-identical to that
// of one device.
func describeNumerics(p *Plan) string {
	if text := p.describeMixedPipelines(); text != "" {
		return text
	}
	var classes, parts []string
	spans := map[string][]string{}
	stages := p.Pipelines()[0] // the other pipelines have the same classes
	for i := range stages {
		s := &stages[i]
		if len(spans[s.Class]) == 0 {
			classes = append(classes, s.Class)
		}
		spans[s.Class] = append(spans[s.Class], fmt.Sprintf("%d-%d", s.First, s.First+s.Blocks-1))
	}
	if len(classes) == 1 && placement.IsParallelClass(classes[0]) {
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
