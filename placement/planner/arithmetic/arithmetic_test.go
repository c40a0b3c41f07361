// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// pcs returns a cluster file with the PCs pc0, pc1 and so on. Each has one device: a name, followed by any further keys.
func pcs(devices ...string) string {
	file := "nodes:\n"
	for i, d := range devices {
		file += fmt.Sprintf("  - {name: pc%d, ram: 128GB, nic: 100gbps, devices: [{device: %s}]}\n", i, d)
	}
	return file
}

func question(t *testing.T, file, model, stored string, s arithmetic.Settings) planner.Question {
	t.Helper()
	c, err := cluster.Parse("cluster", []byte(file))
	if err != nil {
		t.Fatal(err)
	}
	m, err := planner.LookupPublished(model)
	if err != nil {
		t.Fatal(err)
	}
	dtype, _ := blocktable.ParseStored(stored)
	source := &planner.Offline{Model: m, Cluster: c, Constraints: placement.Constraints{Split: placement.SplitAuto}, Arithmetic: s}
	return planner.Question{Source: source, Tables: m.Defaults(whatif.Tables{Stored: dtype}), Usual: m.Usual()}
}

func answer(t *testing.T, q planner.Question) *report.Report {
	t.Helper()
	r, err := planner.Answer(q)
	if err != nil {
		t.Fatal(err)
	}
	return r.Plan
}

// flux plans FLUX.1 dev.
func flux(t *testing.T, file, stored string, p kernels.Precision) *report.Report {
	t.Helper()
	return answer(t, question(t, file, "flux1-dev", stored, arithmetic.Settings{Precision: p}))
}

func near(a, b, tolerance float64) bool { return math.Abs(a/b-1) <= tolerance }

func TestKernelsFollowTheGPUAndTheFormat(t *testing.T) {
	for _, c := range []struct {
		gpu, stored string
		precision   kernels.Precision
		class       string
		dequantises bool
	}{
		{"rtx3090", "int8_convrot", kernels.Exact, "", true},
		{"rtx3090", "int8_convrot", kernels.ComfyUI, "+dequantise=triton+int8=kitchen+norm=kitchen", false},
		{"rtx3090", "fp8", kernels.ComfyUI, "+dequantise=triton+norm=kitchen", true},
		{"rtx4090", "fp8", kernels.ComfyUI, "+dequantise=triton+fp8=torch+norm=kitchen", false},
		{"rtx4090", "nvfp4", kernels.Fastest, "+attention=int8+dequantise=triton+norm=kitchen", true},
		{"rtx5090", "nvfp4", kernels.ComfyUI, "+dequantise=triton+norm=kitchen+nvfp4=kitchen", false},
		{"rtx5090, kernels: {}", "nvfp4", kernels.Fastest, "", true},
		{"rtx5090, kernels: {nvfp4: 1TFLOP/s}", "nvfp4", kernels.Fastest, "", true},
	} {
		s := flux(t, pcs(c.gpu), c.stored, c.precision).Stages[0]
		class := strings.Replace(s.Class, "/bf16", "", 1)
		if !strings.HasSuffix(class, "90"+c.class) || c.dequantises != (s.DequantiseSeconds > 0) {
			t.Errorf("%s, %s, %s: class %s and %g s of dequantisation; want the suffix %q", c.gpu, c.stored, c.precision, s.Class, s.DequantiseSeconds, c.class)
		}
	}
}

// The blocks of FLUX.1 have 11.83e9 weights, and an RTX 3090 moves 0.85 × 936 GB/s.
func TestDequantisationCostsByFormat(t *testing.T) {
	for stored, bytes := range map[string]float64{"fp8": 7, "q8_0": 21, "q4_k": 24, "nvfp4": 40, "int8_convrot": 65} {
		want := 11.83e9 * bytes / (0.85 * 936e9)
		if got := flux(t, pcs("rtx3090"), stored, kernels.Exact).Stages[0].DequantiseSeconds; !near(got, want, 0.01) {
			t.Errorf("%s: %.3f s of dequantisation, want %.3f s", stored, got, want)
		}
	}
	file := pcs("rtx3090, expansion: 100GB/s, expansion_by_format: {packed: 10GB/s}")
	for stored, want := range map[string]float64{"q8_0": 2 * 11.83 / 100, "q4_k": 2 * 11.83 / 10} {
		if got := flux(t, file, stored, kernels.Exact).Stages[0].DequantiseSeconds; !near(got, want, 0.01) {
			t.Errorf("%s with given rates: %.3f s of dequantisation, want %.3f s", stored, got, want)
		}
	}
}

func TestComputeInt8HasItsOwnRate(t *testing.T) {
	plan := func(gpu string) *report.Report {
		return answer(t, question(t, pcs(gpu), "flux1-dev", "int8_convrot", arithmetic.Settings{Int8: true}))
	}
	unfused, given, bf16 := plan("rtx3090"), plan("rtx3090, compute_int8: 200TFLOP/s"), flux(t, pcs("rtx3090"), "bf16", kernels.Exact)
	if unfused.Stages[0].DequantiseSeconds != 0 || !(given.StepSeconds < bf16.StepSeconds && bf16.StepSeconds < unfused.StepSeconds) {
		t.Errorf("steps take %g s at a given rate, %g s in bf16 and %g s at the catalogue's rate; want this order", given.StepSeconds, bf16.StepSeconds, unfused.StepSeconds)
	}
}

func TestForcedKernelRejectsANode(t *testing.T) {
	r := answer(t, question(t, pcs("rtx3090", "rtx4060ti"), "flux1-dev", "fp8", arithmetic.Settings{Forced: kernels.Set{kernels.FP8: "torch"}}))
	if len(r.Unused) != 1 || r.Unused[0].Name != "pc0" || !strings.Contains(r.Unused[0].Detail, "no rate for kernel fp8=torch") {
		t.Errorf("unused nodes: %+v", r.Unused)
	}
}

// A GPU that a change adds must have the forecast that it has in a cluster file, with or without the model's kernel.
func TestAddedGPUUsesThePrecision(t *testing.T) {
	for _, gpu := range []string{"rtx3090", "rtx5090"} {
		q := question(t, pcs("rtx4090"), "flux1-dev", "fp8", arithmetic.Settings{Precision: kernels.ComfyUI})
		q.Changes = []string{"add node new: " + gpu + ",nic=100gbps; remove pc0"}
		if got, want := answer(t, q).WhatIf[1].StepSeconds, flux(t, pcs(gpu), "fp8", kernels.ComfyUI).StepSeconds; !near(got, want, 0.005) {
			t.Errorf("%s: %g s when added, %g s in a file", gpu, got, want)
		}
	}
}

func TestWhatIfChangesThePrecision(t *testing.T) {
	q := question(t, pcs("rtx4090"), "flux1-dev", "fp8", arithmetic.Settings{Precision: kernels.ComfyUI})
	q.Changes = []string{"precision=exact", "precision=fastest", "precision=exact; add node new: rtx5090,nic=100gbps; remove pc0"}
	rows := answer(t, q).WhatIf
	for i, want := range []*report.Report{
		flux(t, pcs("rtx4090"), "fp8", kernels.Exact), flux(t, pcs("rtx4090"), "fp8", kernels.Fastest), flux(t, pcs("rtx5090"), "fp8", kernels.Exact),
	} {
		if got := rows[i+1].StepSeconds; !near(got, want.StepSeconds, 0.005) {
			t.Errorf("%s: %g s, but %g s with the flag", q.Changes[i], got, want.StepSeconds)
		}
	}
}

func TestComfyUIAlone(t *testing.T) {
	hasSlowNote := func(r *report.Report) bool {
		return slices.ContainsFunc(r.Notes, func(n string) bool { return strings.HasPrefix(n, kernels.SlowNotePrefix) })
	}
	one := flux(t, pcs("rtx3090"), "int8_convrot", kernels.ComfyUI)
	if c := one.ComfyUIAlone; !near(c.StepSeconds, one.StepSeconds, 0.01) || c.Advice != "distorch would not be faster" || hasSlowNote(one) {
		t.Errorf("one GPU with ComfyUI's arithmetic takes %g s; ComfyUI: %+v; notes %q", one.StepSeconds, c, one.Notes)
	}
	exact := flux(t, pcs("rtx3060", "rtx3090"), "int8_convrot", kernels.Exact)
	if c := exact.ComfyUIAlone; c.NodeName != "pc1" || c.StepSeconds != one.ComfyUIAlone.StepSeconds || c.Kernels != "int8=kitchen,norm=kitchen" ||
		!strings.Contains(exact.Summary(), "on pc1 (cuda:0); distorch would not be faster: it takes") || !hasSlowNote(exact) {
		t.Errorf("ComfyUI: %+v; notes %q", c, exact.Notes)
	}
	q := question(t, pcs("rtx3090", "rtx3090"), "flux1-dev", "int8_convrot", arithmetic.Settings{Precision: kernels.ComfyUI})
	q.Objective.Kind = placement.ObjectivePair
	if c := answer(t, q).ComfyUIAlone; c.StepSeconds != 2*one.ComfyUIAlone.StepSeconds || !near(c.Speedup, 2, 0.02) || c.Advice != "" {
		t.Errorf("two GPUs with guidance; ComfyUI: %+v", c)
	}
	if plain := flux(t, pcs("rtx5090"), "bf16", kernels.Exact); hasSlowNote(plain) {
		t.Errorf("a bf16 file gets the notes %q", plain.Notes)
	}
}

func TestMissingInt8KernelGetsANote(t *testing.T) {
	file := pcs("rtx3090, source: measured") +
		"  - {name: old, ram: 64GB, nic: 1gbps, devices: [{memory: 24GB, memory_bandwidth: 900GB/s, source: measured, rates: {bf16: {linear: 60TFLOP/s, attention: 35TFLOP/s}}}]}\n"
	for _, c := range []struct {
		stored    string
		precision kernels.Precision
		want      bool
	}{
		{"int8_convrot", kernels.ComfyUI, true}, {"int8_convrot", kernels.Exact, false}, {"fp8", kernels.ComfyUI, false},
	} {
		notes := strings.Join(flux(t, file, c.stored, c.precision).Notes, "\n")
		if strings.Contains(notes, "int8 layers are dequantised on old (cuda:0), for lack") != c.want {
			t.Errorf("%s with precision %s has the notes %q", c.stored, c.precision, notes)
		}
	}
}

func TestComfyUIAloneOffloads(t *testing.T) {
	// At least 12 GB of the 23.8 GB of weights cross the bus in every forward.
	if c := flux(t, pcs("rtx3060, host_to_device: 1GB/s"), "bf16", kernels.Exact).ComfyUIAlone; c.StepSeconds < 12 || c.StepSeconds > 15 {
		t.Errorf("behind a slow bus: %+v", c)
	}
	unpinned := strings.Replace(pcs("rtx3060, host_to_device: 1GB/s"), "ram: 128GB", "ram: 128GB, pinnable: 0", 1)
	if c := flux(t, unpinned, "bf16", kernels.Exact).ComfyUIAlone; c.StepSeconds < 24 || c.StepSeconds > 30 {
		t.Errorf("from pageable RAM at half the rate: %+v", c)
	}
	withoutRAM := strings.ReplaceAll(pcs("rtx4080", "rtx4080"), "ram: 128GB, ", "")
	if r := flux(t, withoutRAM, "bf16", kernels.Exact); r.ComfyUIAlone.Fits || !strings.Contains(r.Summary(), "ComfyUI alone: no single PC has enough memory") {
		t.Errorf("without RAM: %+v", r.ComfyUIAlone)
	}
	if c := flux(t, pcs("ryzen-7950x"), "bf16", kernels.Exact).ComfyUIAlone; c != nil {
		t.Errorf("without a GPU: %+v", c)
	}
}
