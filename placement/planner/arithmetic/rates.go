// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arithmetic

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/placement"
)

// normShare is the time of all elementwise work with fused norms, relative to its time at the norm kernel's rate. About
// half of the work is norms. The rest takes twice as long per counted byte, because none of it is fused.
const normShare = 1.5

// Apply returns a device with the rates that it has for this work in an arithmetic. Its reference rates and its
// KernelRates must be those of the work's dtype. A kernel without a rate counts as the reference.
func (w Work) Apply(d placement.Device, c linear.Choice) placement.Device {
	d.DequantiseRate = w.expansionRate(d, c)
	d.MultipliesQuantised = w.Model.Quantised && len(c.Kernels) > 0 && !c.Int8 && w.dequantiseSeconds(c, func(format) float64 { return 1 }) == 0
	d.Kernels, d.Rates = c.Kernels.String(), slices.Clone(d.Rates)
	for i := range d.Rates {
		if r := &d.Rates[i]; r.DType == w.DType {
			r.Linear = w.linearRate(d, c, r.Linear)
			r.Attention = cmp.Or(kernelRate(d, c, kernels.Attention), r.Attention)
		}
	}
	d.Memory = max(d.Memory, kernelRate(d, c, kernels.Norm)/normShare)
	return d
}

// kernelRate returns the rate of the chosen kernel of a role, or 0.
func kernelRate(d placement.Device, c linear.Choice, role kernels.Role) float64 {
	if c.Kernels[role] == "" {
		return 0
	}
	return d.KernelRates[string(role)]
}

// staysInCodes reports whether a format's layers are multiplied without dequantising them.
func (f format) staysInCodes(c linear.Choice) bool {
	return c.Kernels[f.role] != "" || c.Int8 && f.role == kernels.Int8
}

// linearRate returns the harmonic mean of the rates of all layers, weighted by their FLOPs.
func (w Work) linearRate(d placement.Device, c linear.Choice, reference float64) float64 {
	_, flops := w.total()
	if flops == 0 || !slices.ContainsFunc(w.formats, func(f format) bool { return f.staysInCodes(c) }) {
		return reference
	}
	seconds := 0.0
	for _, f := range w.formats {
		rate := kernelRate(d, c, f.role)
		if rate == 0 && f.staysInCodes(c) && c.Int8 {
			rate = d.ComputeInt8
		}
		seconds += f.flops / cmp.Or(rate, reference)
	}
	return flops / seconds
}

// expansionRate returns the mean rate of filling a staging buffer with stored weights, in output bytes per second.
// Weights that need no dequantisation are only copied.
func (w Work) expansionRate(d placement.Device, c linear.Choice) float64 {
	weights, _ := w.total()
	if weights == 0 || d.DequantiseRate == 0 || d.Dequantise == (kernels.FormatRates{}) && len(c.Kernels) == 0 {
		return d.DequantiseRate
	}
	seconds := 0.0
	for _, f := range w.formats {
		switch {
		case f.kind() != "" && !f.staysInCodes(c):
			seconds += f.weights / dequantiseRate(d, c, f)
		case d.Kind == placement.KindGPU:
			seconds += f.weights / max(d.DequantiseRate, d.Memory)
		default: // a CPU reorders the weights
			seconds += f.weights / d.DequantiseRate
		}
	}
	return weights / seconds
}

// dequantiseRate returns the rate of dequantising a format, in output bytes per second.
func dequantiseRate(d placement.Device, c linear.Choice, f format) float64 {
	return cmp.Or(kernelRate(d, c, kernels.Dequantise), d.Dequantise.Of(f.kind()), d.DequantiseRate)
}

// dequantiseSeconds returns the time of dequantising all weights that do not stay in codes.
func (w Work) dequantiseSeconds(c linear.Choice, rate func(format) float64) (seconds float64) {
	for _, f := range w.formats {
		if f.kind() != "" && !f.staysInCodes(c) {
			seconds += f.weights * w.elementBytes() / rate(f)
		}
	}
	return seconds
}

// Slowed returns a device whose computing takes factor times as long.
func Slowed(d placement.Device, factor float64) placement.Device {
	d.Rates = slices.Clone(d.Rates)
	for i := range d.Rates {
		d.Rates[i].Linear /= factor
		d.Rates[i].Attention /= factor
	}
	d.Memory, d.DequantiseRate, d.Dequantise = d.Memory/factor, d.DequantiseRate/factor, d.Dequantise.Times(1/factor)
	return d
}

// KernelRates converts trial results in a dtype to [placement.Device.KernelRates]. It has the kernels that can run. The
// chosen kernel of a role counts if there is one, and otherwise the fastest.
func KernelRates(trials kernels.Trials, dtype placement.DType, chosen kernels.Set) (rates map[string]float64) {
	for _, t := range trials {
		if name := chosen[t.Role]; name != "" && name != t.Name || !(t.Rate >= 1 && t.Rate <= 1e17) || trials.Check(kernels.Set{t.Role: t.Name}) != nil {
			continue
		}
		if t.Role == kernels.Dequantise {
			t.Rate *= Work{DType: dtype}.elementBytes()
		}
		if rates == nil {
			rates = map[string]float64{}
		}
		rates[string(t.Role)] = max(rates[string(t.Role)], t.Rate)
	}
	return rates
}

// trials returns the trial results that a device's rates imply.
func (w Work) trials(d placement.Device) (trials kernels.Trials) {
	reference := map[kernels.Role]float64{kernels.Norm: d.Memory, kernels.Dequantise: d.DequantiseRate}
	products := 0.0
	for _, r := range d.Rates {
		if r.DType == w.DType {
			products, reference[kernels.Attention] = max(products, r.Linear), max(reference[kernels.Attention], r.Attention)
		}
	}
	for _, k := range kernels.Candidates() {
		rate := d.KernelRates[string(k.Role)]
		if rate == 0 || products == 0 {
			continue
		}
		t := kernels.Trial{Kernel: k, Speedup: rate / cmp.Or(reference[k.Role], products)}
		if t.Speedup < 1 {
			t.Reason, t.Slower = "it is slower than the reference", true
		}
		trials = append(trials, t)
	}
	return trials
}

// choose returns the kernels that a device would run, judged by its rates.
func (w Work) choose(d placement.Device, p kernels.Precision, forced kernels.Set) kernels.Set {
	kind := "cuda" // the rates say which kernels another GPU lacks
	if d.Kind == placement.KindCPU {
		kind = "cpu"
	}
	return kernels.Choose(p, forced, w.Model, kernels.Device{Kind: kind}, w.trials(d))
}

// WithRatesFor returns a device that has rates for a dtype, if it has any. ComfyUI and recorded models compute in
// another dtype where a device lacks one, so its rates stand in.
func WithRatesFor(d placement.Device, dtype placement.DType) placement.Device {
	for _, substitute := range []placement.DType{dtype, "f16", "bf16", "f32"} {
		rates := slices.DeleteFunc(slices.Clone(d.Rates), func(r placement.Rate) bool { return r.DType != substitute })
		if len(rates) == 0 {
			continue
		}
		if substitute != dtype {
			for i := range rates {
				rates[i].DType = dtype
			}
			d.Rates = slices.Concat(d.Rates, rates)
		}
		break
	}
	return d
}
