// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"flag"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/workflow"
)

var listExceptions = flag.Bool("exceptions", false, "log the pairs of GPUs whose queue has less than 0.9 of the sum of both speeds")

// household returns the PC den with 64 GB of RAM, and for a second GPU the PC attic with 32 GB.
func household(t *testing.T, nic string, gpus ...string) cluster.Cluster {
	t.Helper()
	text := "nodes:\n"
	for i, gpu := range gpus {
		text += fmt.Sprintf("  - {name: %s, nic: %s, ram: %dGB, disk: nvme, devices: [{device: %s}]}\n", []string{"den", "attic"}[i], nic, 64>>i, gpu)
	}
	return parseCluster(t, text)
}

func compare(t *testing.T, model string, c cluster.Cluster) *workflow.Comparison {
	t.Helper()
	q := question(t, model, c)
	q.Verdict = false
	return compareQuestion(t, q)
}

func compareWithApproximations(t *testing.T, model string, c cluster.Cluster) *workflow.Comparison {
	t.Helper()
	return compareQuestion(t, question(t, model, c))
}

func compareQuestion(t *testing.T, q planner.Question) *workflow.Comparison {
	t.Helper()
	offline(q).Arithmetic.Precision = kernels.ComfyUI
	comparison, err := q.CompareWithComfyUI()
	if err != nil {
		t.Fatal(err)
	}
	return comparison
}

// TestNoPairOfGPUsLoses checks the promises for two PCs, with ComfyUI on the faster one. With -v it logs how often
// parts stay inside ComfyUI, and how often a queue misses the sum of both speeds.
func TestNoPairOfGPUsLoses(t *testing.T) {
	var gpus []string
	for _, e := range catalogue.Entries() {
		if e.Kind == placement.KindGPU {
			gpus = append(gpus, e.Name)
		}
	}
	models := []string{"z-image-turbo", "flux2-klein-9b-fp8", "qwen-image-edit-fp8", "wan2.2-14b-lightning-fp8", "ltx-2-distilled-fp8", "flux1-dev-q4_k", "sdxl", "sd1.5"}
	counts := map[string]int{}
	rapid.Check(t, func(r *rapid.T) {
		model, nic := rapid.SampledFrom(models).Draw(r, "model"), rapid.SampledFrom([]string{"1gbps", "2.5gbps"}).Draw(r, "nic")
		pair := rapid.SliceOfN(rapid.SampledFrom(gpus), 2, 2).Draw(r, "GPUs")
		speeds := []float64{speedAlone(t, model, pair[0]), speedAlone(t, model, pair[1])}
		if speeds[1] > speeds[0] {
			slices.Reverse(pair)
			slices.Reverse(speeds)
		}
		c := compare(t, model, household(t, nic, pair...))
		if speeds[0] == 0 || c == nil {
			return
		}
		if speedup := 1 / c.Distorch.ImageSeconds / speeds[0]; speedup < 0.97 || math.Abs(speedup-c.Speedup) > 1e-9 || c.QueueSpeedup < c.Speedup {
			r.Errorf("an image has %.3f of ComfyUI's speed; the comparison has %.3f, and %.3f for a queue", speedup, c.Speedup, c.QueueSpeedup)
		}
		share := 1 / c.Distorch.QueueImageSeconds / (speeds[0] + speeds[1])
		counts["all"]++
		counts[fmt.Sprint("keep ", c.Keep)]++
		if share < 0.9 {
			counts["queue below 0.9"]++
			// docs/design/placement.md explains both exceptions.
			perStep := c.Alone.ImageSeconds / float64(question(t, model, cluster.Cluster{}).Usual.Steps)
			if isException := perStep < 0.21 || model == "flux2-klein-9b-fp8" && pair[0] == "rtx2080ti"; !isException {
				r.Errorf("a queue has %.2f of both speeds, although an image takes %.2f s per step", share, perStep)
			}
			if *listExceptions {
				t.Logf("%.2f %s %v %s, ComfyUI alone takes %.1f s and %.1f s, keep %v. %s", share, model, pair, nic, 1/speeds[0], 1/speeds[1], c.Keep, c.Text)
			}
		}
	})
	t.Log(counts)
	if kept := counts[fmt.Sprint("keep ", workflow.Roles())]; kept > counts["all"]/2 {
		t.Errorf("in %d of %d cases the speed holds only because all parts stay inside ComfyUI", kept, counts["all"])
	}
}

func TestQueueReachesTheSumOfBothSpeeds(t *testing.T) {
	const model = "flux2-klein-9b-fp8"
	for reason, pair := range map[string][]string{
		"ComfyUI's encoder does not evict the agent's weights": {"rtx5070ti", "rtx3080"},
		"a replica does not wait for ComfyUI's encoder":        {"rtx4060-laptop", "rtx3070-laptop"},
		"ComfyUI has no fused dequantisation either":           {"arc-a770", "rx7600xt"},
		"staging buffers hold fp8 codes":                       {"rtx4070ti", "t4"},
		"the parts share a GPU without evicting the model":     {"rtx4070-laptop", "rtx3070"},
	} {
		c := compare(t, model, household(t, "1gbps", pair...))
		if share := 1 / c.Distorch.QueueImageSeconds / (speedAlone(t, model, pair[0]) + speedAlone(t, model, pair[1])); share < 0.9 {
			t.Errorf("%v: a queue has %.2f of both speeds, although %s", pair, share, reason)
		}
	}
}

// TestShortImagesKeepTheGainOfAQueue: the text encoder stays loaded in ComfyUI, so one image is within the limit.
func TestShortImagesKeepTheGainOfAQueue(t *testing.T) {
	c := compare(t, "flux2-klein-9b-fp8", household(t, "1gbps", "a100-40g-pcie", "a100-40g-pcie"))
	if !slices.Contains(c.Keep, workflow.TextEncoder) || c.Distorch.LoadSeconds != 0 || c.Speedup < 0.97 || c.QueueSpeedup < 1.2 {
		t.Errorf("%+v", c)
	}
}

func TestVerdictNamesAQueuesGainThatCostsOneImageTooMuch(t *testing.T) {
	for moved, pair := range map[string][]string{
		"only the diffusion model's loader":  {"mi300x", "rtx5090"},
		"all loaders but the text encoder's": {"rtx2080ti", "rtx2080"},
		"all loaders":                        {"rtx2080ti", "rtx2070"},
	} {
		want := regexp.MustCompile(`moving ` + moved + ` makes one image \d+ % slower, but a queue with your own loaders is \d+ % faster`)
		c := compare(t, "flux2-klein-9b-fp8", household(t, "1gbps", pair...))
		if t.Log(c.Text); !slices.Equal(c.Keep, workflow.Roles()) || !want.MatchString(c.Text) {
			t.Errorf("%v: keep %v", pair, c.Keep)
		}
	}
}

// speedAlone returns the images per second of ComfyUI alone on a GPU, or 0 if it cannot run the model.
func speedAlone(t *testing.T, model, gpu string) float64 {
	if c := compare(t, model, household(t, "1gbps", gpu)); c != nil && c.Alone != nil {
		return 1 / c.Alone.ImageSeconds
	}
	return 0
}

func TestComparisonIsAboutComfyUIsMachine(t *testing.T) {
	const nodes = "nodes:\n  - {name: den, ram: 64GB, devices: [{device: rtx4090}]}\n  - {name: attic, ram: 64GB, devices: [{device: rtx3060-12gb}]}\n"
	verdicts := map[string]*planner.Verdict{}
	for _, key := range []string{"", "comfyui: den\n", "comfyui: attic\n"} {
		r := answer(t, question(t, "ltx-2-distilled-fp8", parseCluster(t, key+nodes)))
		verdicts[key] = r.Verdict
		checkJSON(t, r)
	}
	assumed, den, attic := verdicts[""].Comparison, verdicts["comfyui: den\n"].Comparison, verdicts["comfyui: attic\n"].Comparison
	if !assumed.IsNodeAssumed || den.IsNodeAssumed || assumed.Node != "den" || assumed.Speedup != den.Speedup || assumed.QueueSpeedup != den.QueueSpeedup {
		t.Errorf("the file's first machine gives %+v, and the same machine by name %+v", assumed, den)
	}
	if attic.Node != "attic" || attic.Speedup < 2 || attic.Alone.ImageSeconds < 2*den.Alone.ImageSeconds {
		t.Errorf("ComfyUI on the slow PC: %+v", attic)
	}
	// The released fields charge the network unless the file names the machine.
	if far, near := verdicts[""].Workflow.TransferSeconds, verdicts["comfyui: den\n"].Workflow.TransferSeconds; near > far/4 {
		t.Errorf("transfers take %g s on ComfyUI's machine, and %g s over 1 GbE", near, far)
	}
}

func TestComparisonHasTheLoadersPrecision(t *testing.T) {
	q := question(t, "qwen-image-edit-fp8", household(t, "2.5gbps", "rtx5070ti", "rtx3080"))
	exact := answer(t, q).Verdict
	offline(q).Arithmetic.Precision = kernels.ComfyUI
	loader := answer(t, q).Verdict
	if exact.StepSeconds <= loader.StepSeconds || exact.Comparison.Precision != "comfyui" {
		t.Errorf("a step takes %g s at precision exact and %g s at comfyui; the comparison has %s", exact.StepSeconds, loader.StepSeconds, exact.Comparison.Precision)
	}
	if diff := cmp.Diff(exact.Lines(), loader.Lines()); diff != "" {
		t.Error(diff)
	}
}

func TestOnePCKeepsItsLoaders(t *testing.T) {
	q := question(t, "flux2-klein-9b-fp8", household(t, "1gbps", "rtx3060-12gb"))
	q.Changes = []string{"add node attic: rtx3060-12gb,ram=32GB,disk=3GB/s"}
	v := answer(t, q).Verdict
	if c := v.Comparison; !slices.Equal(c.Keep, workflow.Roles()) || c.Speedup != 1 || c.QueueSpeedup != 1 || !strings.HasPrefix(v.Lines()[1], "Keep:") {
		t.Errorf("%+v\n%s", c, strings.Join(v.Lines(), "\n"))
	}
	added, file := v.WhatIf[0].Comparison, compare(t, "flux2-klein-9b-fp8", household(t, "1gbps", "rtx3060-12gb", "rtx3060-12gb"))
	if math.Abs(added.QueueSpeedup/file.QueueSpeedup-1) > 0.01 || file.QueueSpeedup < 1.8 || len(file.QueueDevices) != 2 {
		t.Errorf("a queue gains %.2f with an added PC, and %.2f on %v with the same PC in the file", added.QueueSpeedup, file.QueueSpeedup, file.QueueDevices)
	}
}

// TestGroupBecomesReplicasForAQueue: on a fast link one image is divided by tokens, and a queue still doubles.
func TestGroupBecomesReplicasForAQueue(t *testing.T) {
	pcs := household(t, "10gbps", "rtx3090", "rtx3090")
	c := compare(t, "wan2.1-14b-lightning-fp8", pcs)
	if c.Speedup < 1.3 || c.Speedup > 1.6 || c.QueueSpeedup < 1.9 {
		t.Errorf("one video gains %.2f, and a queue %.2f", c.Speedup, c.QueueSpeedup)
	}
	if pair := compare(t, "wan2.2-14b-lightning-fp8", pcs); pair.Speedup < 1.15 || pair.Speedup >= c.Speedup || pair.QueueSpeedup < 1.9 {
		t.Errorf("with the swaps of a pair, one video gains %.2f, and a queue %.2f", pair.Speedup, pair.QueueSpeedup)
	}
}

// TestFP8KernelPaysNoDequantisation: a GPU without the fp8 kernel does not slow down a GPU that has it.
func TestFP8KernelPaysNoDequantisation(t *testing.T) {
	step := func(gpus ...string) float64 {
		q := question(t, "flux2-klein-9b-fp8", household(t, "1gbps", gpus...))
		q.Verdict, offline(q).Arithmetic.Precision = false, kernels.ComfyUI
		return answer(t, q).Plan.StepSeconds
	}
	if alone, beside := step("rtx4090"), step("rtx4090", "rtx3060-12gb"); math.Abs(beside/alone-1) > 1e-9 {
		t.Errorf("a step on an RTX 4090 takes %g s, and %g s beside an RTX 3060", alone, beside)
	}
}

func TestUNetsByName(t *testing.T) {
	for name, want := range map[string]planner.Usual{
		"SDXL":                                 {Published: "sdxl", Workload: "1024x1024", Guidance: true, Steps: 20, IsRecorded: true},
		"sd_xl_base_1.0.safetensors":           {Published: "sdxl", Workload: "1024x1024", Guidance: true, Steps: 20, IsRecorded: true},
		"sdxl_lightning_8step":                 {Published: "sdxl", Workload: "1024x1024", Steps: 8, IsRecorded: true},
		"sd1.5":                                {Published: "sd1.5", Workload: "512x512", Guidance: true, Steps: 20, IsRecorded: true},
		"v1-5-pruned-emaonly-fp16.safetensors": {Published: "sd1.5", Workload: "512x512", Guidance: true, Steps: 20, IsRecorded: true},
	} {
		if got := question(t, name, cluster.Cluster{}).Usual; got != want {
			t.Errorf("%s: %+v, want %+v", name, got, want)
		}
	}
	r := answer(t, question(t, "sdxl", household(t, "1gbps", "rtx3060-12gb", "rtx3060-12gb")))
	checkJSON(t, r)
	// SDXL's U-Net has 2.57 billion parameters. Each GPU computes one condition.
	if v := r.Verdict; math.Abs(float64(r.Plan.Weights)/2/2.57e9-1) > 0.01 || v.Kind != planner.KindReplicas || v.Comparison.Speedup < 1.5 || v.Kinds[2].Fits {
		t.Errorf("weights of %s, %+v, %+v", r.Plan.Weights, v.Kinds, v.Comparison)
	}
	// On fast GPUs, a step cannot be shorter than the recording of both conditions, so SD 1.5 gains nothing for an image.
	v := answer(t, question(t, "sd1.5", household(t, "1gbps", "rtx5090", "rtx5090"))).Verdict
	if least := recording.ReplaySeconds(2 * 1150); v.StepSeconds < least || v.Kinds[4].StepSeconds < least || v.Comparison.Speedup > 1 {
		t.Errorf("a step takes %g s, and recording %g s; %+v, %+v", v.StepSeconds, least, v.Kinds, v.Comparison)
	}
}

func TestMissingForecastIsNoClaimThatComfyUIFails(t *testing.T) {
	const attic = "  - {name: attic, ram: 64GB, devices: [{device: rtx4090}]}\n"
	for den, isUnknown := range map[string]bool{
		"ram: 64GB, devices: [{device: m4-max}]":        true,
		"ram: 32GB, devices: [{device: i9-13900k}]":     true,
		"ram: 2GB, devices: [{device: rtx3050-laptop}]": false,
	} {
		nodes := parseCluster(t, "nodes:\n  - {name: den, "+den+"}\n"+attic)
		if !isUnknown {
			nodes.Nodes[slices.IndexFunc(nodes.Nodes, func(n placement.Node) bool { return n.Name == "den" })].Load = 0
		}
		r := answer(t, question(t, "z-image-turbo", nodes))
		checkJSON(t, r)
		c := r.Verdict.Comparison
		saysUnknown, saysFails := strings.Contains(c.Text, "no forecast"), strings.Contains(c.Text, "cannot")
		if c.Alone != nil || c.IsAloneUnknown != isUnknown || saysUnknown != isUnknown || saysFails == isUnknown {
			t.Errorf("%s: %s (unknown: %t)", den, c.Text, c.IsAloneUnknown)
		}
	}
}
