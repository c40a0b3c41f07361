// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels_test

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
)

// trialsWith returns a passed trial of every kernel, changed by edit.
func trialsWith(edit func(*kernels.Trial)) (trials kernels.Trials) {
	for _, k := range kernels.Candidates() {
		t := kernels.Trial{Kernel: k, Speedup: 2}
		edit(&t)
		trials = append(trials, t)
	}
	return trials
}

func TestChoose(t *testing.T) {
	passed := trialsWith(func(*kernels.Trial) {})
	slower := trialsWith(func(t *kernels.Trial) { t.Reason, t.Slower = "slower", true })
	wrong := trialsWith(func(t *kernels.Trial) { t.Reason = "it returns NaN" })
	plain, marked := kernels.Model{}, kernels.Model{PrefersInt8Attention: true}
	int8 := kernels.Model{Products: []kernels.Role{kernels.Int8}}
	scaled := kernels.Model{Products: []kernels.Role{kernels.FP8, kernels.NVFP4}}
	unscaled := kernels.Model{Products: []kernels.Role{kernels.FP8}, UnscaledFP8: true, Quantised: true}
	for _, c := range []struct {
		precision kernels.Precision
		forced    string
		model     kernels.Model
		kind      string
		trials    kernels.Trials
		want      string
	}{
		{"", "", int8, "cuda", passed, ""},
		{kernels.Exact, "", int8, "cuda", passed, ""},
		{kernels.ComfyUI, "", plain, "cuda", passed, "norm=kitchen"},
		{kernels.ComfyUI, "", marked, "cuda", slower, "attention=int8,norm=kitchen"},
		{kernels.ComfyUI, "", marked, "cuda", wrong, ""},
		{kernels.ComfyUI, "attention=reference", marked, "cuda", passed, "norm=kitchen"},
		{kernels.Exact, "", marked, "cuda", passed, ""},
		{kernels.ComfyUI, "", int8, "cuda", passed, "int8=kitchen,norm=kitchen"},
		{kernels.ComfyUI, "", int8, "cpu", slower, "int8=kitchen"},
		{kernels.ComfyUI, "", int8, "cuda", wrong, ""},
		{kernels.ComfyUI, "", int8, "cuda", nil, ""},
		{kernels.ComfyUI, "", scaled, "cuda", slower, "fp8=torch,norm=kitchen,nvfp4=kitchen"},
		{kernels.ComfyUI, "", scaled, "rocm", slower, "fp8=torch,norm=kitchen"},
		{kernels.ComfyUI, "", scaled, "cpu", slower, ""},
		{kernels.ComfyUI, "", unscaled, "cuda", passed, "dequantise=triton,norm=kitchen"},
		{kernels.ComfyUI, "fp8=fastest,norm=reference", unscaled, "cuda", passed, "dequantise=triton,fp8=torch"},
		{kernels.Fastest, "", unscaled, "cuda", passed, "attention=int8,dequantise=triton,fp8=torch,norm=kitchen"},
		{kernels.ComfyUI, "", kernels.Model{CodedState: true}, "cuda", passed, "norm=kitchen,state=triton"},
		{kernels.ComfyUI, "", kernels.Model{CodedState: true}, "cuda", wrong, ""},
		{kernels.Fastest, "", int8, "cuda", slower, ""},
		{kernels.Fastest, "", int8, "cpu", passed, "attention=int8,int8=kitchen"},
		{kernels.ComfyUI, "", plain, "cpu", passed, ""},
		{kernels.ComfyUI, "norm=kitchen", plain, "cpu", slower, "norm=kitchen"},
		{kernels.Exact, "attention=fastest", plain, "cuda", wrong, ""},
		{kernels.Exact, "attention=int8,int8=kitchen", plain, "cuda", wrong, "attention=int8"},
	} {
		forced, err := kernels.ParseForced(c.forced)
		if err != nil {
			t.Fatal(err)
		}
		if got := kernels.Choose(c.precision, forced, c.model, kernels.Device{Kind: c.kind}, c.trials).String(); got != c.want {
			t.Errorf("%s with %q for %+v on %s: got %q, want %q", c.precision, c.forced, c.model, c.kind, got, c.want)
		}
	}
}

func TestPrecisionComfyUIIgnoresTimes(t *testing.T) {
	faster := trialsWith(func(t *kernels.Trial) { t.Speedup = 1.01 })
	slower := trialsWith(func(t *kernels.Trial) { t.Speedup, t.Reason, t.Slower = 0.99, "slower", true })
	m := kernels.ModelOf([]string{"I8_B64", "F8_E4M3", "F8_MX32", "F4_NV64"}, true)
	m.PrefersInt8Attention = true
	for _, kind := range []string{"cpu", "cuda", "rocm", "xpu", "mps"} {
		d := kernels.Device{Kind: kind}
		a, b := kernels.Choose(kernels.ComfyUI, nil, m, d, faster), kernels.Choose(kernels.ComfyUI, nil, m, d, slower)
		if len(a) == 0 || a.String() != b.String() {
			t.Errorf("on %s, a close win gives %q and a close loss %q", kind, a, b)
		}
	}
}

func TestCheckNamesTheMissingKernel(t *testing.T) {
	set := kernels.Set{kernels.Attention: "int8"}
	if err := trialsWith(func(t *kernels.Trial) { t.Reason, t.Slower = "slower", true }).Check(set); err != nil {
		t.Errorf("a slower kernel cannot be forced: %v", err)
	}
	for want, trials := range map[string]kernels.Trials{
		"attention=int8 was not tried":                    nil,
		"attention=int8 failed its trial: it returns NaN": trialsWith(func(t *kernels.Trial) { t.Reason = "it returns NaN" }),
	} {
		if err := trials.Check(set); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestInvalidSettingsAreRefused(t *testing.T) {
	for _, text := range []string{"sage", "attention=sage", "softmax=reference", "norm=kitchen,norm=reference", "norm=kitchen,"} {
		if set, err := kernels.ParseForced(text); err == nil {
			t.Errorf("%q was read as %v", text, set)
		}
	}
	if p, err := kernels.ParsePrecision("fast"); err == nil {
		t.Errorf("fast was read as %v", p)
	}
}
