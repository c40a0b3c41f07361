// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

// A deployment chooses its kernels once for each class of devices, and every later plan carries
// that choice in Plan.Kernels. Timings vary between trials, so a choice for each device or plan
// could give equal GPUs different numerics classes.

// ReasonKernel rejects a node whose devices lack a kernel that the deployment forces.
const ReasonKernel = arithmetic.ReasonKernel

// kernelChoice holds the kernels of one deployment.
type kernelChoice struct {
	kernelModel kernels.Model
	forced      kernels.Set
	fixed       map[string]kernels.Set // by the numerics class of a device without kernels
	awaited     []kernels.Kernel       // may still be chosen, when their trials have finished
	// groupKernels limits the kernels of all devices, so that different GPUs can form a group. Nil means no limit.
	groupKernels kernels.Set
}

// fixedKernels returns a copy of the kernels that earlier plans of a deployment have fixed, or nil.
func (w *reconciler) fixedKernels(spec *Spec) (fixed map[string]string) {
	for _, p := range []*Plan{w.loadingBeside[spec.Name], w.stored[spec.Name]} {
		if p != nil && p.DeploymentID == spec.ID && p.Precision == spec.planPrecision() && len(p.Kernels) > 0 {
			if fixed == nil {
				fixed = map[string]string{}
			}
			maps.Copy(fixed, p.Kernels)
		}
	}
	return fixed
}

// chooseKernels completes out.Kernels for the classes of all devices with trial results, and
// returns the choice. If an unfinished trial could change a class's kernels, they hold only for this
// plan. A deployment would otherwise stay slow for good because it was planned too early.
func (w *reconciler) chooseKernels(out *Plan, spec *Spec, m *Model, dtype string) (c kernelChoice, err error) {
	if _, err = kernels.ParsePrecision(string(spec.Precision)); err != nil {
		return c, err
	}
	if c.forced, err = kernels.ParseForced(spec.Kernels); err != nil {
		return c, err
	}
	c.kernelModel = kernelModelOf(spec, m)
	if spec.isExact() && len(c.forced) == 0 {
		return c, nil
	}
	c.fixed = map[string]kernels.Set{}
	for class, d := range w.bestTrials(dtype) {
		if _, isFixed := out.Kernels[class]; isFixed {
			continue
		}
		set := d.chooseKernels(spec.Precision, c.forced, c.kernelModel, dtype)
		possible := d.withPendingPassed(dtype).chooseKernels(spec.Precision, c.forced, c.kernelModel, dtype)
		if awaited := slices.DeleteFunc(possible.Kernels(), func(k kernels.Kernel) bool { return set[k.Role] == k.Name }); len(awaited) > 0 {
			c.fixed[class], c.awaited = set, append(c.awaited, awaited...)
			continue
		}
		if out.Kernels == nil {
			out.Kernels = map[string]string{}
		}
		out.Kernels[class] = set.String()
	}
	for _, class := range slices.Sorted(maps.Keys(out.Kernels)) {
		if c.fixed[class], err = kernels.Parse(out.Kernels[class]); err != nil {
			return c, fmt.Errorf("a newer coordinator chose its kernels; update this one, or deploy it again: %w", err)
		}
	}
	c.awaited = append(c.awaited, w.pendingKernels(c.fixed, dtype)...)
	out.AwaitsTrials = len(c.awaited) > 0
	return c, nil
}

// pendingKernels returns the chosen kernels that some device has yet to try, as after an update of
// its libraries. The sets are by numerics class.
func (w *reconciler) pendingKernels(chosen map[string]kernels.Set, dtype string) (pending []kernels.Kernel) {
	for i := range w.nodes {
		for k := range w.nodes[i].Devices {
			d := &w.nodes[i].Devices[k]
			for _, t := range d.Trials[dtype] {
				if t.Pending && chosen[d.class(dtype)][t.Role] == t.Name {
					pending = append(pending, t.Kernel)
				}
			}
		}
	}
	return pending
}

// isExact reports whether the deployment uses the reference arithmetic for all roles that it does
// not force.
func (s *Spec) isExact() bool { return cmp.Or(s.Precision, kernels.Exact) == kernels.Exact }

// planPrecision returns the precision that the deployment's plans name. A spec with only forced kernels gets
// Exact, which shows a client that the coordinator supports forced kernels.
func (s *Spec) planPrecision() kernels.Precision {
	if s.Kernels != "" {
		return cmp.Or(s.Precision, kernels.Exact)
	}
	return s.Precision
}

// file describes the model's stored weights.
func (m *Model) file() linear.File {
	return linear.File{Stored: m.Stored, Products: m.Products, PrefersInt8Attention: m.PrefersInt8Attention}
}

// kernelModelOf describes a deployment's weights for kernels.Choose. The model has its LoRAs applied.
func kernelModelOf(spec *Spec, m *Model) kernels.Model {
	out := m.file().Model(m.Graph)
	out.Quantised = out.Quantised || spec.Storage != ""
	out.CodedState = spec.StateBits > 0
	if spec.Compute == ComputeInt8 { // its int8 layers use the same arithmetic as the native engine
		out.Products = slices.DeleteFunc(out.Products, func(r kernels.Role) bool { return r == kernels.Int8 })
	}
	return out
}

// chooseKernels returns the kernels that the device's own trials select.
func (d *Device) chooseKernels(p kernels.Precision, forced kernels.Set, m kernels.Model, dtype string) kernels.Set {
	return kernels.Choose(p, forced, m, kernels.Device{Kind: cmp.Or(d.Kind, cpu)}, d.Trials[dtype])
}

// withPendingPassed returns a device whose pending trials in a dtype count as passed.
func (d *Device) withPendingPassed(dtype string) *Device {
	trials := slices.Clone(d.Trials[dtype])
	for i := range trials {
		if trials[i].Pending {
			trials[i].Reason = ""
		}
	}
	return &Device{Kind: d.Kind, Trials: map[string]kernels.Trials{dtype: trials}}
}

// bestTrials returns one device for each numerics class with trial results. It has the best result
// of the class for each kernel, so that a machine without a library does not slow down the others.
func (w *reconciler) bestTrials(dtype string) map[string]*Device {
	rank := func(t kernels.Trial) int {
		switch {
		case t.Reason == "":
			return 3
		case t.Slower:
			return 2
		case t.Pending:
			return 1
		}
		return 0
	}
	out := map[string]*Device{}
	for i := range w.nodes {
		for k := range w.nodes[i].Devices {
			d := &w.nodes[i].Devices[k]
			class := d.class(dtype)
			if class == "" || len(d.Trials[dtype]) == 0 {
				continue
			}
			if out[class] == nil {
				out[class] = &Device{Kind: d.Kind, Trials: map[string]kernels.Trials{}}
			}
			all := slices.Concat(out[class].Trials[dtype], d.Trials[dtype])
			slices.SortStableFunc(all, func(a, b kernels.Trial) int { return cmp.Compare(rank(b), rank(a)) }) // Find takes the first
			out[class].Trials[dtype] = all
		}
	}
	return out
}

// wantedKernels returns the deployment's kernels for the class of a device, whether or not the
// device can run them.
func (in *inputs) wantedKernels(d *Device) kernels.Set {
	set := kernels.Choose(kernels.Exact, in.forced, in.kernelModel, kernels.Device{}, nil) // those forced by name
	for role, name := range in.fixed[d.class(in.dtype)] {
		if in.kernelModel.Uses(role) {
			set[role] = name
		}
	}
	return set
}

// kernelsOf returns the kernels that a device runs for the deployment. It leaves out those that
// the device lacks, which gives the device another numerics class than others of its kind.
func (in *inputs) kernelsOf(d *Device) kernels.Set {
	set := in.wantedKernels(d)
	maps.DeleteFunc(set, func(role kernels.Role, name string) bool {
		return d.Trials[in.dtype].Check(kernels.Set{role: name}) != nil || in.groupKernels != nil && in.groupKernels[role] != name
	})
	return set
}

// findGroupKernels returns the kernels that all of the deployment's GPUs run, or nil if no GPU runs more than these.
func (w *reconciler) findGroupKernels(in *inputs) kernels.Set {
	var sets []kernels.Set
	for i := range w.nodes {
		n := &w.nodes[i]
		for k := range n.Devices {
			d := &n.Devices[k]
			if d.isDiscrete() && n.canBeMember(in.dtype) && d.class(in.dtype) != "" && !in.spec.excludesDevice(n, d.Name) && in.checkForced(d) == nil {
				sets = append(sets, in.kernelsOf(d))
			}
		}
	}
	if common, isSmaller := kernels.Intersect(sets); isSmaller {
		return common
	}
	return nil
}

// withGroupKernels returns a copy of the inputs with another kernelChoice.groupKernels, and the table for them.
func (w *reconciler) withGroupKernels(in *inputs, set kernels.Set) (_ *inputs, err error) {
	out := *in
	out.groupKernels, out.withheld = set, newWithheldByForm()
	if out.table, err = w.tableOf(in.spec, in.model, in.dtype, w.commonProductKernels(&out)); err != nil {
		return nil, fmt.Errorf("%s: %w", label(in.spec), err)
	}
	return &out, nil
}

// fitInMemory is fitWithKernels. With placement.NumericsTokens it also tries the kernels that all GPUs have, because
// only devices with equal kernels form a group. It takes that plan if it has a group and is faster.
func (w *reconciler) fitInMemory(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	if in.groupKernels != nil { // from the search that these inputs are a copy of
		own, err := w.withGroupKernels(in, nil)
		if err != nil {
			return nil, placement.Problem{}, err
		}
		*in = *own
	}
	shared, draft := *in, *out
	best, problem, err := w.fitWithKernels(out, in)
	if in.spec.numerics() != placement.NumericsTokens || shared.layersOnly || shared.keep != nil || shared.partition != nil || err != nil && !Infeasible(err) {
		return best, problem, err
	}
	common := w.findGroupKernels(&shared)
	if common == nil {
		return best, problem, err
	}
	limited, limitedErr := w.withGroupKernels(&shared, common)
	if limitedErr != nil {
		return nil, problem, limitedErr
	}
	plan, groupProblem, groupErr := w.fitWithKernels(&draft, limited)
	isWanted := err != nil || draft.Forecast.Step < out.Forecast.Step || in.spec.split() == placement.SplitTokens && !out.sharesTokens()
	if groupErr != nil || !draft.sharesTokens() || !isWanted {
		return best, problem, err
	}
	*out, *in = draft, *limited
	return plan, groupProblem, nil
}

// commonProductKernels returns the kernels for linear layers that all of the deployment's GPUs run, or
// all of its devices if there is no GPU. The search sizes weights by them, because it has one table for
// all devices. Each stage of its result is then sized by its own device's kernels.
func (w *reconciler) commonProductKernels(in *inputs) kernels.Set {
	var gpus, cpus []kernels.Set
	for i := range w.nodes {
		n := &w.nodes[i]
		for k := range n.Devices {
			switch d := &n.Devices[k]; {
			case in.spec.excludesDevice(n, d.Name):
			case d.class(in.dtype) == "" || in.checkForced(d) != nil || in.checkRecording(d) != nil:
			case d.isDiscrete(), n.hasOnlyUnifiedGPU(d):
				gpus = append(gpus, in.kernelsOf(d))
			default:
				cpus = append(cpus, in.kernelsOf(d))
			}
		}
	}
	sets := gpus
	if len(sets) == 0 {
		sets = cpus
	}
	common := kernels.Set{}
	for _, role := range in.kernelModel.Products {
		if len(sets) > 0 && !slices.ContainsFunc(sets, func(s kernels.Set) bool { return s[role] == "" }) {
			common[role] = sets[0][role]
		}
	}
	return common
}

// hasOnlyUnifiedGPU reports whether a device is a GPU that computes in RAM, and the node's only one, as in a Mac.
func (n *Node) hasOnlyUnifiedGPU(d *Device) bool {
	return d.Unified && cmp.Or(d.Kind, cpu) != cpu && len(n.computingDevices()) == 1
}

// class returns the numerics class of a device with its kernels for the deployment.
func (in *inputs) class(d *Device) string {
	class := d.class(in.dtype) + d.Trials[in.dtype].ClassSuffix(in.kernelsOf(d))
	if in.spec.Recorded != nil {
		class += d.RecordedSuffix
	}
	return class
}

// describeGPUClasses returns "NODE/DEVICE has CLASS" for the first GPU of each numerics class.
func (w *reconciler) describeGPUClasses(in *inputs) (out []string) {
	seen := map[string]bool{"": true}
	for i := range w.nodes {
		n := &w.nodes[i]
		for k := range n.Devices {
			if d := &n.Devices[k]; d.isDiscrete() && !seen[in.class(d)] {
				seen[in.class(d)] = true
				out = append(out, fmt.Sprintf("%s/%s has %s", n.Name, d.Name, in.class(d)))
			}
		}
	}
	return out
}

// checkForced returns an error if a device lacks a kernel that the deployment forces by name.
func (in *inputs) checkForced(d *Device) error {
	return d.Trials[in.dtype].Check(kernels.Choose(kernels.Exact, in.forced, in.kernelModel, kernels.Device{}, nil))
}

// kernelReason returns why no device of a node can run the forced kernels, or the zero reason.
func (in *inputs) kernelReason(n *Node) (why placement.Reason) {
	for i := range n.Devices {
		d := &n.Devices[i]
		err := in.checkForced(d)
		if err == nil {
			return placement.Reason{}
		}
		if why.Kind == "" || len(d.Trials[in.dtype]) > 0 { // a GPU's reason helps more than the CPU's
			why = placement.Reason{Kind: ReasonKernel, Detail: fmt.Sprintf("device %s: %v", d.Name, err)}
		}
	}
	return why
}

// classWith returns the numerics class of a device with the kernels of an assignment, or "" if the
// device cannot run them.
func (d *Device) classWith(text, dtype string) string {
	set, err := kernels.Parse(text)
	if err != nil || d.Trials[dtype].Check(set) != nil {
		return ""
	}
	return d.class(dtype) + d.Trials[dtype].ClassSuffix(set)
}

// kernelNotes returns a note for each node with a device that lacks one of the deployment's
// kernels, for each forced kernel that has no work in the model, and for each awaited trial.
func (w *reconciler) kernelNotes(in *inputs) (notes []string) {
	advice := "if it passes, the deployment is loaded again when it is idle"
	if in.spec.Rebalance == RebalanceNever {
		advice = "deploy the model again when `distorch doctor` shows the result"
	}
	for _, k := range kernels.Candidates() {
		if slices.Contains(in.awaited, k) {
			notes = append(notes, fmt.Sprintf("kernel %v is not used on a device whose trial has not finished; %s", k, advice))
		}
	}
	for _, k := range in.forced.Kernels() {
		if k.Name != kernels.UseReference && k.Name != kernels.UseFastest && !in.kernelModel.Uses(k.Role) {
			notes = append(notes, fmt.Sprintf("kernel %v is not used, because model %s has no weights for it", k, in.model.Name))
		}
	}
	var lacking []string
	for i := range w.nodes {
		n := &w.nodes[i]
		for k := range n.Devices {
			d := &n.Devices[k]
			if err := d.Trials[in.dtype].Check(in.wantedKernels(d)); err != nil && in.checkForced(d) == nil && in.groupKernels == nil {
				lacking = append(lacking, fmt.Sprintf("%s/%s has other kernels than devices of its kind, and shares no stage with them: %v", n.Name, d.Name, err))
			}
		}
	}
	if len(lacking) > 1 {
		lacking[0] += fmt.Sprintf(" (and %d more devices)", len(lacking)-1)
	}
	return append(notes, lacking[:min(len(lacking), 1)]...)
}

// hasProductKernels reports whether some device multiplies quantised layers with a fused kernel.
func (in *inputs) hasProductKernels() bool {
	for _, set := range in.fixed {
		if slices.ContainsFunc(in.kernelModel.Products, func(r kernels.Role) bool { return set[r] != "" }) {
			return true
		}
	}
	return false
}
