// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

// withMeasuredRates gives c the uncorrected rates that a device measured for the deployment's dtype and size.
func (in *inputs) withMeasuredRates(c placement.Device, d *Device) placement.Device {
	r, ok := d.rates(in.dtype, in.activationSize)
	if !ok {
		c.Memory = 1 // placement names the missing dtype
		return c
	}
	dtype := placement.DType(in.dtype)
	c.Rates = []placement.Rate{{DType: dtype, Linear: r.Linear, Attention: r.Attention}}
	c.DequantiseRate, c.Memory, c.Dequantise, c.ComputeInt8 = r.Expand, r.Elementwise, r.Dequantise, r.Int8
	c.KernelRates = arithmetic.KernelRates(d.Trials[in.dtype], dtype, in.kernelsOf(d))
	return c
}

// withRates gives c the corrected rates of a device in the deployment's arithmetic.
func (in *inputs) withRates(c placement.Device, d *Device) placement.Device {
	if c = in.withMeasuredRates(c, d); len(c.Rates) == 0 {
		return c
	}
	choice := linear.Choice{Int8: in.spec.Compute == ComputeInt8, Kernels: in.kernelsOf(d)}
	return arithmetic.Slowed(in.table.work.Apply(c, choice), in.correction(d))
}

// correction returns the factor that a device has learned for forwards of this deployment's kind.
func (in *inputs) correction(d *Device) float64 {
	set := in.kernelsOf(d).String()
	if in.spec.Recorded != nil {
		set = recording.FeedbackKernels(set)
	}
	return d.correction(in.dtype, set, in.activationSize) * d.slowdownFactor()
}

// CurrentComputeSeconds returns the compute time of each stage of a deployment's plan, by the latest
// calibrations and correction factors. The plan itself keeps the values from its creation. A stage on several
// devices keeps the plan's time. After a new calibration, so does a stage that holds only a part of the
// model. The stages of on-demand replicas come last. The result is nil without a plan.
func CurrentComputeSeconds(s Snapshot, deployment string) (seconds []float64) {
	w := newReconciler(s)
	w.parts = nil // nothing is placed
	at, now := slices.IndexFunc(w.specs, func(s Spec) bool { return s.Name == deployment }), w.stored[deployment]
	if at < 0 || !now.hasStages() {
		return nil
	}
	out := draftPlan(&w.specs[at], nil)
	now = now.withReplicas(now.Replicas...)
	newInputs := w.newInputsWithoutTable // clients ask during every batch and queue
	if slices.ContainsFunc(now.Stages, func(s Stage) bool { return !w.hasCurrentCalibration(&s) }) {
		newInputs = w.newInputs
	}
	in, err := newInputs(&out, &w.specs[at], nil)
	if err != nil {
		return nil
	}
	for i := range now.Stages {
		seconds = append(seconds, w.currentComputeSeconds(in, &now.Stages[i]))
	}
	return seconds
}

// hasCurrentCalibration reports whether a stage is on one device, and was forecast with its latest calibration.
func (w *reconciler) hasCurrentCalibration(s *Stage) bool {
	n := w.node[s.Node]
	return n != nil && n.device(s.Device) != nil && n.device(s.Device).Calibration == s.Forecast.Calibration && len(s.Members)+len(s.Ranks) == 0
}

func (w *reconciler) currentComputeSeconds(in *inputs, s *Stage) float64 {
	n, f := w.node[s.Node], s.Forecast
	if n == nil || n.device(s.Device) == nil {
		return f.Compute
	}
	d := n.device(s.Device)
	if w.hasCurrentCalibration(s) {
		return f.Compute * in.correction(d) / cmp.Or(f.Correction, 1)
	}
	form := formPacked
	if s.Stored {
		form = formStored
	}
	seconds, hasRate := in.withRates(d.basePlacement(in.dtype), d).ComputeSeconds(in.table.model(form, d.isDiscrete()))
	if !hasRate || !s.Head || !s.Tail || len(s.Members)+len(s.Ranks) > 0 {
		return f.Compute
	}
	return seconds
}

// setup returns the deployment's arithmetic, for devices that have no trial results because they are hypothetical.
func (in *inputs) setup() arithmetic.Setup {
	s := arithmetic.Settings{Precision: in.spec.Precision, Forced: in.forced, Int8: in.spec.Compute == ComputeInt8}
	return arithmetic.Setup{Settings: s, Work: in.table.work, InCodes: !in.table.storedIsSmaller && in.table.work.Model.Quantised}
}

// compareWithComfyUI gives a plan the forecast for ComfyUI alone, which would have all memory of its PC.
func (w *reconciler) compareWithComfyUI(out *Plan, in *inputs) {
	if out.ComfyUIAlone, out.ComfyUIForwards = nil, nil; in.isTrial {
		return
	}
	b := w.comfyUIBaseline(in)
	alone, notes := b.Compare(in.spec.Objective, out.Forecast.Step)
	out.ComfyUIAlone, out.Notes = alone, append(out.Notes, notes...)
	out.ComfyUIForwards = comfyUIForwards(b, in.spec.ComfyUI)
}

// comfyUIBaseline returns the cost model of ComfyUI alone for a deployment.
func (w *reconciler) comfyUIBaseline(in *inputs) arithmetic.Baseline {
	if exact, err := w.withStateBits(in, 0); err == nil { // ComfyUI has no coded state
		in = exact
	}
	b := arithmetic.Baseline{
		Setup: in.setup(), Stored: in.table.discrete[formStored], MayDequantise: slices.Contains(in.forms(), formPacked),
		Correction: func(node placement.NodeID, device string, set kernels.Set) float64 {
			return w.node[string(node)].device(device).correction(in.dtype, set.String(), in.activationSize)
		},
	}
	for i := range w.nodes {
		n := &w.nodes[i]
		node := n.basePlacement()
		node.RAM, node.Disk = bytesIn(n.hostMemory()), n.Disk
		for k := range n.Devices {
			d := &n.Devices[k]
			c := in.withMeasuredRates(d.basePlacement(in.dtype), d)
			c.Allocatable = bytesIn(saturatingSub(n.memory(d), d.Overhead))
			node.Devices = append(node.Devices, c)
		}
		node.Link = placement.Link{BytesPerSecond: 1} // ComfyUI needs no network
		if node.Validate() == nil {
			b.Nodes = append(b.Nodes, node)
		}
	}
	return b
}
