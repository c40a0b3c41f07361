// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
)

var fast, weak = Device{"fast", "cuda:0"}, Device{"weak", "cuda:0"}

// pcs describes two PCs and a workflow. Sizes are in GB, and a GB takes 0.1 s from RAM and 1 s from disk.
type pcs struct {
	encoder, diffusion placement.Bytes
	ram                placement.Bytes
	slowdown           float64 // of the weak GPU
	spreadStep         float64 // seconds of a step on both GPUs; 0: no faster than the fast GPU's 1 s
	move               float64 // seconds to load a part on the weak GPU
}

func (c pcs) problem() Problem {
	memory := map[Device]placement.Bytes{fast: 24, weak: 16}
	option := func(d Device, size placement.Bytes, seconds float64) Option {
		o := Option{Uses: []Use{{Device: d, Peak: size, RAMCopy: size}}, FromRAM: float64(size) / 10, FromDisk: float64(size)}
		if d == weak {
			seconds, o.Move = seconds*c.slowdown, c.move
		}
		o.Call, o.Busy = seconds, seconds
		return o
	}
	part := func(role Role, calls int, size placement.Bytes, seconds float64) Part {
		return Part{Role: role, Calls: calls, Place: func(devices []Device) (Option, bool) {
			if devices == nil && role == Diffusion && c.spreadStep > 0 {
				return Option{Uses: []Use{{Device: fast, Peak: size}, {Device: weak, Peak: size}}, Call: c.spreadStep, Busy: c.spreadStep, FromDisk: float64(size)}, true
			}
			d := append(slices.Clone(devices), fast)[0]
			return option(d, size, seconds), size <= memory[d]
		}}
	}
	return Problem{
		Parts:   []Part{part(TextEncoder, 1, c.encoder, 0.1), part(Diffusion, 10, c.diffusion, 1), part(VAE, 1, 4, 0.5)},
		Devices: []Device{fast, weak}, Memory: memory, RAM: map[string]placement.Bytes{"fast": c.ram, "weak": c.ram},
	}
}

func TestPlace(t *testing.T) {
	const together, encoderAway = "all on fast/cuda:0", "text encoder on weak/cuda:0; diffusion model and VAE on fast/cuda:0"
	for name, c := range map[string]struct {
		pcs             pcs
		want            string
		image, baseline float64
	}{
		"all fit":                       {pcs{encoder: 5, diffusion: 14, ram: 64, slowdown: 5}, together, 10.6, 10.6},
		"the encoder leaves":            {pcs{encoder: 15, diffusion: 14, ram: 64, slowdown: 5}, encoderAway, 11, 12.8},
		"without RAM, swaps read files": {pcs{encoder: 15, diffusion: 14, ram: 16, slowdown: 5}, encoderAway, 11, 18.2},
		"the other GPU is too slow":     {pcs{encoder: 15, diffusion: 14, ram: 64, slowdown: 50}, together, 12.8, 12.8},
		"a move does not pay":           {pcs{encoder: 15, diffusion: 14, ram: 64, slowdown: 5, move: 300}, together, 12.8, 12.8},
		"both leave": {
			pcs{encoder: 10, diffusion: 23, ram: 64, slowdown: 2}, "text encoder and VAE on weak/cuda:0; diffusion model on fast/cuda:0", 11.2, 13.3,
		},
		"swaps cost more than both GPUs gain":          {pcs{encoder: 15, diffusion: 14, ram: 64, slowdown: 5, spreadStep: 0.9}, encoderAway, 11, 12.8},
		"a small gain does not take the replica's GPU": {pcs{encoder: 5, diffusion: 14, ram: 64, slowdown: 5, spreadStep: 0.95}, together, 10.6, 10.6},
		"both GPUs gain, and all fit": {
			pcs{encoder: 5, diffusion: 14, ram: 64, slowdown: 5, spreadStep: 0.9},
			"text encoder and VAE on fast/cuda:0; diffusion model on fast/cuda:0 and weak/cuda:0", 9.6, 10.6,
		},
	} {
		d := Place(c.pcs.problem())
		if d.Chosen.String() != c.want || math.Abs(d.Chosen.ImageSeconds-c.image) > 1e-9 || math.Abs(d.Baseline.ImageSeconds-c.baseline) > 1e-9 {
			t.Errorf("%s: %s in %g s against %g s, want %s in %g s against %g s", name, d.Chosen, d.Chosen.ImageSeconds, d.Baseline.ImageSeconds, c.want, c.image, c.baseline)
		}
		if d.Chosen.QueueImageSeconds > d.Baseline.QueueImageSeconds {
			t.Errorf("%s: a queue takes %g s per image, and %g s in the baseline", name, d.Chosen.QueueImageSeconds, d.Baseline.QueueImageSeconds)
		}
	}
	if d := Place(pcs{encoder: 25, diffusion: 14, slowdown: 1}.problem()); d != nil {
		t.Errorf("an encoder that fits nowhere has the layout %s", d.Chosen)
	}
}

func TestQueue(t *testing.T) {
	d := Place(pcs{encoder: 15, diffusion: 14, ram: 64, slowdown: 5}.problem())
	// Two clients that take turns on one GPU share each of four swaps of 2 x 9 GB. Three begin during a decoding.
	if got, want := d.Baseline.QueueImageSeconds, 10.6+(4*1.8-3*0.5)/8; math.Abs(got-want) > 1e-9 {
		t.Errorf("one GPU: %g s per image, want %g s", got, want)
	}
	// One client's encoding overlaps with the other's work, but the fast GPU's own work remains.
	if got := d.Chosen.QueueImageSeconds; got >= d.Chosen.ImageSeconds || got < 10.5 {
		t.Errorf("two GPUs: %g s per image, want 10.5 s or more and less than %g s", got, d.Chosen.ImageSeconds)
	}
}

func TestComfyUIEvictsOnlyTheExcess(t *testing.T) {
	for _, c := range []struct {
		weights, limits []float64
		want            float64
	}{
		{[]float64{5, 14, 1}, []float64{24, 24, 24}, 0},
		{[]float64{15, 14, 0}, []float64{24, 24, 24}, 10},
		{[]float64{10, 30, 0}, []float64{24, 24, 24}, 20},
		{[]float64{5, 14, 1}, []float64{24, 24, 17}, 3}, // the VAE's activations evict a part of the encoder
	} {
		if got := reloadedBytes(c.weights, c.limits); got != c.want {
			t.Errorf("weights %v within %v: %g bytes are loaded again, want %g", c.weights, c.limits, got, c.want)
		}
	}
}

// TestClusterEvictsLikeComfyUI: with enough RAM, the model cache loads the bytes that ComfyUI would.
func TestClusterEvictsLikeComfyUI(t *testing.T) {
	for encoder := placement.Bytes(1); encoder <= 24; encoder++ {
		want := reloadedBytes([]float64{float64(encoder), 14, 4}, []float64{24, 24, 24}) / 10
		if got := Place(pcs{encoder: encoder, diffusion: 14, ram: 64, slowdown: 5}.problem()).Baseline.LoadSeconds; math.Abs(got-want) > 1e-9 {
			t.Errorf("an encoder of %d GB: loading takes %g s, want %g s", encoder, got, want)
		}
	}
}

func TestPublishedModelsHaveTheirParts(t *testing.T) {
	// 16-bit sizes in GB, from the published parameter counts of T5-XXL's and UMT5-XXL's encoders and of Qwen3 4B.
	files := map[string]float64{"chroma": 9.5, "wan2.1-14b": 11.4, "z-image": 8.0}
	for _, name := range blocktable.Names() {
		encoder, vae, ok := Tables(Request{Model: name, Words: map[string]int64{"width": 512, "height": 512, "text_tokens": 64}})
		if ok == (name == "ltx-2.5") {
			t.Errorf("%s: sizes are known: %t", name, ok)
		}
		if !ok {
			continue
		}
		if encoder.Validate() != nil || vae.Validate() != nil || vae.Runs[0].Block.Linear == 0 || !strings.HasSuffix(vae.Name, "VAE") {
			t.Errorf("%s: invalid tables %+v and %+v", name, encoder, vae)
		}
		if want := files[name]; want > 0 && math.Abs(float64(encoder.Weights())/1e9-want) > 0.1 {
			t.Errorf("%s: the encoder has %s, want %g GB", name, encoder.Weights(), want)
		}
	}
}
