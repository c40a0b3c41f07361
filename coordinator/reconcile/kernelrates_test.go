// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"math"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement/planner"
)

// proposeInt8 plans an int8 file on one GPU whose int8 kernel is five times as fast as its reference, after an edit of
// that GPU.
func proposeInt8(t *testing.T, spec Spec, edit func(*Device)) Proposal {
	t.Helper()
	c := newCluster()
	c.snapshot.Models = append(c.snapshot.Models, int8Model())
	d := c.kernelNode("a", "untried")
	for i := range d.Rates {
		d.Rates[i].Linear, d.Rates[i].Attention, d.Rates[i].Elementwise = 1e12, 1e15, 1e15
	}
	d.Trials = map[string]kernels.Trials{"bf16": {{Kernel: kernels.Kernel{Role: kernels.Int8, Name: "kitchen"}, DType: "bf16", Library: "lib-1", Speedup: 5, Rate: 5e12}}}
	if edit != nil {
		edit(d)
	}
	spec.Name, spec.Model, spec.Workload = "d", "id-flux-int8", Workload{Dims: words(512)}
	p := Propose(c.snapshot, spec)
	if p.Err != nil {
		t.Fatal(p.Err)
	}
	return p
}

func TestForecastUsesTrialRatesAndTheirOwnCorrection(t *testing.T) {
	t.Parallel()
	fused := Spec{Precision: kernels.ComfyUI}
	exact, fast := proposeInt8(t, Spec{}, nil).Plan.Forecast.Compute, proposeInt8(t, fused, nil).Plan.Forecast.Compute
	if ratio := exact / fast; ratio < 4.5 || ratio > 5 {
		t.Errorf("the kernel makes computing %.2f times as fast, want nearly 5", ratio)
	}
	learned := func(d *Device) {
		size := largestActivation(int8Model().Graph, Workload{Dims: words(512)})
		d.Feedback = []Feedback{{DType: "bf16", Elements: size, Ratio: 3}, {DType: "bf16", Elements: size, Ratio: 2, Kernels: "int8=kitchen"}}
	}
	for _, c := range []struct {
		spec         Spec
		base, factor float64
	}{{Spec{}, exact, 3}, {fused, fast, 2}} {
		p := proposeInt8(t, c.spec, learned).Plan
		if math.Abs(p.Forecast.Compute/c.base-c.factor) > 1e-9 || p.Stages[0].Forecast.Correction != c.factor {
			t.Errorf("precision %q: corrected by %g, want %g", c.spec.Precision, p.Forecast.Compute/c.base, c.factor)
		}
		if math.Abs(p.ComfyUIAlone.StepSeconds/fast-2) > 0.05 {
			t.Errorf("precision %q: ComfyUI alone takes %g s, want twice %g s", c.spec.Precision, p.ComfyUIAlone.StepSeconds, fast)
		}
	}
}

func TestWhatIfChangesThePrecision(t *testing.T) {
	t.Parallel()
	exact, fused := proposeInt8(t, Spec{}, nil), proposeInt8(t, Spec{Precision: kernels.ComfyUI}, nil)
	for change, c := range map[string]struct{ from, to *Proposal }{"precision=comfyui": {&exact, &fused}, "precision=exact": {&fused, &exact}} {
		p, err := c.from.Ask(planner.Options{Changes: []string{change}}, "")
		if err != nil {
			t.Fatal(err)
		}
		if got, want := p.Answer.WhatIf[1].StepSeconds, c.to.Plan.Forecast.Step; math.Abs(got/want-1) > 1e-9 || p.Plan.Precision != c.from.Plan.Precision {
			t.Errorf("%s: %g s, but a deployment takes %g s; the plan has precision %q", change, got, want, p.Plan.Precision)
		}
	}
}

func TestForecastUsesTheFormatsDequantisationRate(t *testing.T) {
	t.Parallel()
	seconds := func(rates kernels.FormatRates) float64 {
		return proposeInt8(t, Spec{VirtualVRAM: 1}, func(d *Device) {
			for i := range d.Rates {
				d.Rates[i].Expand, d.Rates[i].Dequantise = 1e12, rates
			}
		}).Plan.Stages[0].Forecast.Expand
	}
	if fast, slow := seconds(kernels.FormatRates{FP8: 1e9}), seconds(kernels.FormatRates{Int8: 1e10, Rotated: 1e10}); slow < 50*fast || fast == 0 {
		t.Errorf("dequantisation takes %g s at the format's own rate, and %g s at the general one", slow, fast)
	}
}

func TestLivePlanComparesWithComfyUI(t *testing.T) {
	t.Parallel()
	p := proposeInt8(t, Spec{}, nil)
	if a := p.Report.ComfyUIAlone; a == nil || a.NodeName != "a" || a.Kernels != "int8=kitchen" || a.Speedup > 0.25 {
		t.Errorf("ComfyUI alone: %+v", a)
	}
	if !strings.Contains(p.Explanation, "on a (cuda:0); distorch would not be faster") || !strings.Contains(strings.Join(p.Plan.Notes, "\n"), kernels.SlowNotePrefix+"takes about 5.0 times") {
		t.Errorf("notes %q, text:\n%s", p.Plan.Notes, p.Explanation)
	}
	if p := proposeInt8(t, Spec{Precision: kernels.ComfyUI}, nil); strings.Contains(strings.Join(p.Plan.Notes, "\n"), kernels.SlowNotePrefix) {
		t.Errorf("notes with ComfyUI's precision: %q", p.Plan.Notes)
	}
}
