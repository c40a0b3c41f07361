// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"sort"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// videoCluster returns PCs with one GPU of 16 GB each, and WAN 14B in fp8 with a workload.
func videoCluster(t *testing.T, pcs int, width, height, frames int64) (*household, Spec) {
	h := newHousehold(t)
	names := []string{"den", "attic", "cellar", "porch"}[:pcs]
	for _, name := range names {
		n := h.cacheNode(name, 64e9, 15.5e9)
		n.Link = &Link{BytesPerSecond: 1e10}
		n.Devices[0].Members = n.Devices[0].Classes
	}
	spec := h.addPublished("wan", "wan2.1-14b", tensor.F8E4M3, 14e9, map[string]int64{"width": width, "height": height, "frames": frames})
	for _, name := range names[1:] {
		h.snapshot.Holders = append(h.snapshot.Holders, Holder{Model: spec.Model, Node: "n-" + name, Content: "wan", Sums: "s"})
	}
	spec.Cache = nil
	return h, spec
}

func TestShardsHoldAVideoThatNoGPUHolds(t *testing.T) {
	t.Parallel()
	for pcs, wantHeads := range map[int][]float64{4: {10, 10, 10, 10}, 3: {14, 13, 13}} {
		h, spec := videoCluster(t, pcs, 1920, 1088, 121)
		h.deploy(spec)
		h.step(t)
		h.room(t)
		p := h.plan(spec.Name)
		if !p.hasStages() || p.Stages[0].Exchange != string(placement.ExchangeShards) || len(p.Stages[0].Members) != pcs {
			t.Fatalf("%d PCs: %s %+v", pcs, p.Infeasible, p.Stages)
		}
		for k, m := range p.Stages[0].Members {
			if t.Logf("%d PCs: member %d peaks at %d bytes", pcs, k, m.Forecast.PeakBytes); m.Heads != wantHeads[k]/40 {
				t.Errorf("%d PCs: member %d has %g of 40 heads", pcs, k, 40*m.Heads)
			}
		}
	}
}

func TestShardsNeedAllMembers(t *testing.T) {
	t.Parallel()
	h, spec := videoCluster(t, 2, 1280, 720, 241)
	h.deploy(spec)
	if h.step(t); !h.plan(spec.Name).sharesTokens() {
		t.Fatal(h.plan(spec.Name).Infeasible)
	}
	follower := h.plan(spec.Name).Stages[0].Members[1].Name
	h.drop(follower)
	h.step(t)
	if p := h.plan(spec.Name); p.hasStages() || !strings.Contains(p.Infeasible, follower+" cannot be used") || !strings.Contains(p.Infeasible, "the largest size that fits") {
		t.Errorf("without %s: %s %+v", follower, p.Infeasible, p.Stages)
	}
	expectLargestSize(t, h, spec, h.plan(spec.Name).Infeasible)
}

// videoPC returns one PC with several GPUs of 16 GB, and WAN 14B in fp8 at 1280x720.
func videoPC(t *testing.T, gpus int, frames int64) (*household, Spec) {
	h := newPromptRig(t, "64"+strings.Repeat(" rtx5060ti-16gb", gpus)).household
	h.t = t
	spec := h.addPublished("wan", "wan2.1-14b", tensor.F8E4M3, 14e9, map[string]int64{"width": 1280, "height": 720, "frames": frames})
	spec.Cache = nil
	return h, spec
}

// The live planner, which counts each member's exact memory, fits 1.6 and 2.8 times the tokens of one GPU.
func TestMoreGPUsHoldALongerVideo(t *testing.T) {
	t.Parallel()
	fits := func(gpus int, latentFrames float64) bool {
		h, spec := videoPC(t, gpus, 4*int64(math.Ceil(latentFrames))-3)
		return Propose(h.snapshot, spec).Err == nil
	}
	one := float64(sort.Search(64, func(n int) bool { return !fits(1, float64(n+1)) }))
	t.Logf("one GPU holds %g latent frames", one)
	for gpus, ratio := range map[int]float64{2: 1.6, 4: 2.8} {
		if one < 45 || !fits(gpus, ratio*one) {
			t.Errorf("one GPU holds %g latent frames, and %d do not hold %g times as many", one, gpus, ratio)
		}
	}
}

// LTX-2 modulates each token by vectors of its own. A shard that stores them holds no longer video than one GPU.
func TestMoreGPUsHoldALongerLTXVideo(t *testing.T) {
	t.Parallel()
	fits := func(gpus int, latentFrames int64) bool {
		h := newPromptRig(t, "64"+strings.Repeat(" rtx5060ti-16gb", gpus)).household
		spec := h.addPublished("ltx", "ltx-2", tensor.F8E4M3, 19e9, map[string]int64{"width": 3840, "height": 2176, "frames": 8*latentFrames - 7})
		spec.Cache = nil
		return Propose(h.snapshot, spec).Err == nil
	}
	if fits(1, 16) {
		t.Error("one GPU holds more than 15 latent frames")
	}
	for gpus, latentFrames := range map[int]int64{1: 15, 2: 24, 4: 42} { // 1, 1.6 and 2.8 times as many
		if !fits(gpus, latentFrames) {
			t.Errorf("%d GPUs do not hold %d latent frames", gpus, latentFrames)
		}
	}
}

func TestShardsWaitForALostGPU(t *testing.T) {
	t.Parallel()
	h, spec := videoPC(t, 2, 241)
	h.deploy(spec)
	if h.step(t); !h.plan(spec.Name).sharesTokens() {
		t.Fatal(h.plan(spec.Name).Infeasible)
	}
	n := h.find("den")
	n.Devices = slices.DeleteFunc(n.Devices, func(d Device) bool { return d.Name == "cuda:1" })
	n.Lost = []Lost{{Name: "cuda:1", Reason: "it fell off the bus"}}
	h.touch(n)
	h.step(t)
	if p := h.plan(spec.Name); p.hasStages() || !strings.Contains(p.Infeasible, "node den lost device cuda:1") {
		t.Errorf("without cuda:1: %s %+v", p.Infeasible, p.Stages)
	}
}

func TestSmallGPUGetsTheShardThatItHolds(t *testing.T) {
	t.Parallel()
	h, spec := videoCluster(t, 2, 1280, 720, 201)
	h.find("attic").Devices[0].Allocatable = 7e9
	p := Propose(h.snapshot, spec).Plan
	if !p.sharesTokens() {
		t.Fatal(p.Infeasible)
	}
	for _, m := range p.Stages[0].Members {
		if m.Name == "attic" && (m.Share > 0.4 || m.Forecast.PeakBytes > 7e9) {
			t.Errorf("the small GPU has %g of the tokens, and %d bytes", m.Share, m.Forecast.PeakBytes)
		}
	}
}

func TestFullBuffersStayWhileTheyFit(t *testing.T) {
	t.Parallel()
	h, spec := videoCluster(t, 2, 832, 480, 81)
	if s := Propose(h.snapshot, spec).Plan.Stages[0]; len(s.Members) != 2 || s.needsAllMembers() {
		t.Errorf("%d members exchange %s", len(s.Members), s.Exchange)
	}
}

func TestEngineOfClass(t *testing.T) {
	t.Parallel()
	for class, want := range map[string]footprint.Engine{
		"native/1/bf16": footprint.Native,
		"torch/2.9.1+cu130/NVIDIA-GeForce-RTX-4090/bf16/flash":   footprint.Torch,
		"torch/2.10.0+rocm7.0/AMD-Radeon-RX-7900-XTX/bf16/flash": footprint.Torch,
		"torch/2.8.0+cu128/NVIDIA-GeForce-RTX-4090/bf16/flash":   footprint.TorchUnfused,
		"torch/2.9.1+xpu/Intel-Arc-B580/bf16/flash":              footprint.TorchUnfused,
	} {
		if got := engineOf(class); got != want {
			t.Errorf("%s: engine %d, want %d", class, got, want)
		}
	}
}

// A shard may test its kernels only on a part of the tokens, so its plan must not promise one device's output.
func TestShardsOnGPUsHaveTheirOwnClass(t *testing.T) {
	t.Parallel()
	h, spec := videoPC(t, 2, 241)
	p := Propose(h.snapshot, spec).Plan
	if !p.sharesTokens() || !strings.Contains(p.Stages[0].Class, "/shards2") || !strings.HasPrefix(p.Numerics, "stable for this plan") {
		t.Errorf("the plan promises %q: %s", p.Numerics, p.Infeasible)
	}
	spec.Numerics = string(placement.NumericsOne)
	if p := Propose(h.snapshot, spec); p.Err == nil {
		t.Errorf("with numerics one, the plan promises %q", p.Plan.Numerics)
	}
}

// The windows of four members take more than 30 GB of RAM. The rest holds offloaded blocks that all members read.
func TestShardsOfOnePCHoldOffloadedWeightsOnce(t *testing.T) {
	t.Parallel()
	for _, ram := range []uint64{60e9, 48e9} {
		h, spec := videoPC(t, 4, 521)
		h.find("den").HostMemory = ram
		h.deploy(spec)
		h.step(t)
		h.room(t)
		p := h.plan(spec.Name)
		if !p.sharesTokens() {
			t.Fatal(p.Infeasible)
		}
		offloaded := map[placement.TierKind]uint64{}
		for _, m := range p.Stages[0].Members {
			for _, tier := range m.Tiers {
				offloaded[tier.Kind] += tier.Bytes
			}
		}
		taken := h.find("den").TakenOfRAM(p)
		if taken > ram || offloaded[placement.TierRAM] <= ram-30e9 {
			t.Errorf("the plan takes %d of %d bytes of RAM, and the members offload %v", taken, ram, offloaded)
		}
	}
}

// A game takes half of one GPU. That GPU gets a smaller share if the others can hold the rest.
func TestShardBesideAGame(t *testing.T) {
	t.Parallel()
	h, spec := videoPC(t, 3, 321)
	busy := &h.find("den").Devices[1]
	busy.Allocatable /= 2
	p := Propose(h.snapshot, spec).Plan
	if !p.sharesTokens() || len(p.Stages[0].Members) != 3 {
		t.Fatalf("%s %+v", p.Infeasible, p.Stages)
	}
	for _, m := range p.Stages[0].Members {
		if m.Device == busy.Name && (m.Share > 0.25 || m.Forecast.PeakBytes > busy.Allocatable) {
			t.Errorf("the game's GPU has %g of the tokens, and %d of its %d free bytes", m.Share, m.Forecast.PeakBytes, busy.Allocatable)
		}
	}
}

func TestVideoWaitsForAGameToEnd(t *testing.T) {
	t.Parallel()
	h, spec := videoPC(t, 2, 321)
	n := h.find("den")
	n.Devices[1].Allocatable /= 2
	h.deploy(spec)
	h.step(t)
	expectLargestSize(t, h, spec, h.plan(spec.Name).Infeasible)

	n.Devices[1].Allocatable *= 2
	h.touch(n)
	if h.step(t); !h.plan(spec.Name).sharesTokens() {
		t.Errorf("after the game: %s", h.plan(spec.Name).Infeasible)
	}
}

// expectLargestSize checks that a refusal of WAN names a number of frames that fits, and that one latent frame more does not.
func expectLargestSize(t *testing.T, h *household, spec Spec, refusal string) {
	t.Helper()
	_, size, _ := strings.Cut(refusal, "the largest size that fits is ")
	var frames int64
	if _, err := fmt.Sscanf(size, "%d frames of 1280x720", &frames); err != nil || strings.Contains(refusal, "nodes offer") {
		t.Fatalf("the refusal is %q", refusal)
	}
	for tried, wantFit := range map[int64]bool{frames: true, frames + 4: false} {
		spec.Workload.Dims = maps.Clone(spec.Workload.Dims)
		spec.Workload.Dims["frames"] = tried
		if err := Propose(h.snapshot, spec).Err; (err == nil) != wantFit {
			t.Errorf("the refusal names %d frames, and %d frames give the error %v", frames, tried, err)
		}
	}
}

// Different GPUs, and GPUs that have failed the test of batch invariance, hold shards only with numerics tokens.
func TestInexactShardsNeedNumericsTokens(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(d *Device, model string){
		"another class": func(d *Device, _ string) {
			d.Classes = []string{"torch/2.9.1+cu130/another-GPU/bf16/flash"}
			d.Members = d.Classes
		},
		"other rows": func(d *Device, model string) { d.Unlike = []Unlike{{Model: model, Class: d.class("bf16")}} },
		"other heads": func(d *Device, model string) {
			d.Unlike = []Unlike{{Model: model, Class: d.class("bf16"), Exchange: string(placement.ExchangeHeads)}}
		},
	} {
		h, spec := videoPC(t, 2, 241)
		change(h.find("den").device("cuda:1"), spec.Model)
		if err := Propose(h.snapshot, spec).Err; err == nil || !strings.Contains(err.Error(), "(numerics tokens)") {
			t.Errorf("%s, by default: %v", name, err)
		}
		spec.Numerics = string(placement.NumericsTokens)
		if p := Propose(h.snapshot, spec).Plan; !p.sharesTokens() || !p.Stages[0].isSharded() || !placement.IsSeqParallelClass(p.Stages[0].Class) {
			t.Errorf("%s, with numerics tokens: %s %s", name, p.Numerics, p.Infeasible)
		}
	}
}
