// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalogue

import (
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
)

// Attention names a back end of PyTorch's attention.
type Attention string

// The back ends of PyTorch's attention.
const (
	AttentionFlash     Attention = "flash"
	AttentionCuDNN     Attention = "cudnn"
	AttentionEfficient Attention = "efficient"
	AttentionMath      Attention = "math"
)

// Attentions returns all back ends of PyTorch's attention.
func Attentions() []Attention {
	return []Attention{AttentionFlash, AttentionCuDNN, AttentionEfficient, AttentionMath}
}

// Efficiencies and counts of memory traffic that hold for all GPUs. docs/reference/devices.md gives their basis.
const (
	// fullRateLinear and fullRateAttention are the fractions of a GeForce GPU's peak that 8-bit and 4-bit kernels
	// reach. These do not run at half rate, so power and shared memory limit them, as on other GPUs.
	fullRateLinear    = 0.65
	fullRateAttention = 0.55
	// efficientAttention is the speed of PyTorch's memory-efficient attention, relative to flash and cuDNN.
	efficientAttention = 0.5

	// unfusedTraffic is the memory traffic of PyTorch's norms, rotary embedding and activations, relative to one read
	// and one write per operation. The rotary embedding passes through float32.
	unfusedTraffic = 2
	// fusedNormOperations is the number of operations that a fused norm does in one pass.
	fusedNormOperations = 2

	// typicalWidth is the number of outputs per input of a linear layer, and the number of tokens per weight.
	typicalWidth = 4096
	headSize     = 128

	// Bytes moved per input of a linear layer, besides the product itself.
	quantiseBytes    = 3   // a fused kernel reads 16 bits and writes 8
	viaF16Bytes      = 14  // inputs, outputs and weights are converted between bf16 and f16
	computeInt8Bytes = 241 // the unfused rule of --compute int8, with its rotation

	mathScoreBytes       = 16 // per attention score: written, read and written by the softmax, and read, in float32
	fusedDequantiseBytes = 3  // per weight
)

// DequantiseBytes returns the bytes that unfused dequantisation to 16 bits moves on a GPU per weight.
func DequantiseBytes(kind kernels.FormatKind) float64 {
	return kernels.FormatRates{FP8: 7, Int8: 21, Packed: 24, Lookup: 40, Rotated: 65}.Of(kind)
}

// DequantiseRates returns the rates of unfused dequantisation on a GPU with this memory bandwidth, in bytes/s.
func DequantiseRates(bandwidth float64) kernels.FormatRates {
	const outputBytes = 2
	return kernels.NewFormatRates(func(kind kernels.FormatKind) float64 { return bandwidth * outputBytes / DequantiseBytes(kind) })
}

// The architectures whose kernels the catalogue knows.
const (
	archVolta     = "volta"
	archTuring    = "turing"
	archAmpere    = "ampere"
	archAda       = "ada"
	archHopper    = "hopper"
	archBlackwell = "blackwell"
	archRDNA2     = "rdna2"
	archRDNA3     = "rdna3"
	archRDNA4     = "rdna4"
	archCDNA3     = "cdna3"
)

// generation describes the kernels of a GPU architecture.
type generation struct {
	name string
	// products has the peak of each product kernel, as a multiple of the f16 peak at full rate.
	products  map[kernels.Role]float64
	others    []kernels.Role // the kernels that are no products with weights
	attention Attention      // PyTorch's fastest back end
	viaF16    bool           // it has no bf16, and multiplies bf16 values in f16
}

func generations() []generation {
	type multiples = map[kernels.Role]float64
	fused := []kernels.Role{kernels.Norm, kernels.Dequantise}
	all := append([]kernels.Role{kernels.Attention}, fused...)
	return []generation{
		{archVolta, nil, nil, AttentionEfficient, true},
		{archTuring, multiples{kernels.Int8: 2}, []kernels.Role{kernels.Attention, kernels.Norm}, AttentionEfficient, true},
		{archAmpere, multiples{kernels.Int8: 2}, all, AttentionFlash, false},
		{archAda, multiples{kernels.Int8: 2, kernels.FP8: 2}, all, AttentionFlash, false},
		{archHopper, multiples{kernels.Int8: 2, kernels.FP8: 2}, all, AttentionCuDNN, false},
		{archBlackwell, multiples{kernels.Int8: 2, kernels.FP8: 2, kernels.MXFP8: 2, kernels.NVFP4: 4}, all, AttentionFlash, false},
		{archRDNA2, nil, nil, AttentionMath, false},
		{archRDNA3, multiples{kernels.Int8: 1}, fused, AttentionFlash, false},
		{archRDNA4, multiples{kernels.Int8: 2, kernels.FP8: 2}, fused, AttentionFlash, false},
		{archCDNA3, multiples{kernels.Int8: 2}, fused, AttentionFlash, false},
	}
}

// generation returns the entry's architecture. An architecture that is not known has no fused kernels.
func (e Entry) generation() generation {
	for _, g := range generations() {
		if g.name == e.Architecture {
			return g
		}
	}
	return generation{attention: AttentionFlash}
}

// peak returns the published peak in a dtype, or 0.
func (e Entry) peak(t placement.DType) float64 {
	if i := slices.IndexFunc(e.Peaks, func(p Peak) bool { return p.DType == t }); i >= 0 {
		return e.Peaks[i].FLOPs
	}
	return 0
}

// withTraffic returns a rate in FLOP/s after adding memory traffic: so many bytes for every flops operations.
func (e Entry) withTraffic(rate, bytes, flops float64) float64 {
	return 1 / (1/rate + bytes/flops/(e.MemoryBandwidth*GPUMemory))
}

// rate returns the planning rates of the reference arithmetic in one dtype.
func (e Entry) rate(p Peak, attention Attention) placement.Rate {
	f := e.Tier.fraction()
	isMatrixUnit := e.Kind == placement.KindGPU && p.FLOPs > e.peak("f32")
	if e.Tier == Desktop && !isMatrixUnit {
		f = Full.fraction() // only the tensor cores run at half rate
	}
	r := placement.Rate{DType: p.DType, Linear: p.FLOPs * f.Linear, Attention: p.FLOPs * f.Attention}
	if p.DType == "bf16" && e.generation().viaF16 {
		r.Linear = e.withTraffic(r.Linear, viaF16Bytes, 2*typicalWidth)
	}
	switch {
	case attention == AttentionMath && e.Kind == placement.KindGPU:
		r.Attention = e.withTraffic(e.peak("f32")*min(f.Linear, fullRateLinear), mathScoreBytes, 4*headSize)
	case attention == AttentionEfficient && isMatrixUnit:
		r.Attention *= efficientAttention
	}
	return r
}

// productRate returns the rate of a product kernel's matrix multiplication alone, or 0 if the GPU has no such kernel.
func (e Entry) productRate(role kernels.Role) float64 {
	peak := e.peak("f16") * e.generation().products[role]
	if e.Tier == Desktop && role != kernels.FP8 { // GeForce halves only f16, bf16 and unscaled fp8
		return 2 * peak * fullRateLinear
	}
	return peak * e.Tier.fraction().Linear
}

// setKernelRates gives a GPU the rates of its fused kernels and of --compute int8.
func (e Entry) setKernelRates(d *placement.Device) {
	g, rates := e.generation(), map[string]float64{}
	for role := range g.products {
		rates[string(role)] = e.withTraffic(e.productRate(role), quantiseBytes, 2*typicalWidth)
	}
	attention := e.peak("f16") * g.products[kernels.Int8] * e.Tier.fraction().Attention
	if e.Tier == Desktop {
		attention = 2 * e.peak("f16") * g.products[kernels.Int8] * fullRateAttention
	}
	bandwidth := e.MemoryBandwidth * GPUMemory
	others := map[kernels.Role]float64{
		kernels.Attention: attention, kernels.Norm: bandwidth * fusedNormOperations, kernels.Dequantise: bandwidth * 2 / fusedDequantiseBytes,
	}
	for _, role := range g.others {
		rates[string(role)] = others[role]
	}
	if len(rates) > 0 {
		d.KernelRates = rates
	}
	products := e.productRate(kernels.Int8)
	if products == 0 { // the codes are multiplied in float32
		products = e.rate(Peak{"f32", e.peak("f32")}, g.attention).Linear
	}
	d.ComputeInt8 = e.withTraffic(products, computeInt8Bytes, 2*typicalWidth)
}
