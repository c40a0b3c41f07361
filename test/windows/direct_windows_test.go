// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"bytes"
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"testing"
)

const (
	directQueueLength = 8
	directEngine      = "comfyui" // in a prompt's history
)

// startTwoGPUs starts a cluster, and a ComfyUI in which testdata/two_gpus.py pretends that the CPU is two GPUs.
// base is its base directory.
func startTwoGPUs(t *testing.T, base string) comfyUI {
	_, checkout, python := findPortable(t)
	writeModels(t, base)
	copyPack(t, filepath.Join("testdata", "two_gpus.py"), base, "two_gpus.py")
	pc := newMachine(t)
	pc.expect(0, "", "comfy", "install", filepath.Join(base, "custom_nodes"))
	pc.start(upCommand(t)...)
	pc.expect(0, "", "token", "create", "--client", "studio", "--out", createParent(t, base, "user", "distorch.txt"))
	return startComfyUI(t, python, checkout, base)
}

func copyPack(t *testing.T, source, base, name string) {
	pack, err := os.ReadFile(source)
	check(t, err)
	check(t, os.WriteFile(createParent(t, base, "custom_nodes", name), pack, 0o600))
}

// TestPortableDirectQueue has a child serve queues in one PC.
func TestPortableDirectQueue(t *testing.T) {
	base := t.TempDir()
	check(t, os.WriteFile(createParent(t, base, "input", "偏移.txt"), []byte("100"), 0o600))
	comfy := startTwoGPUs(t, base)

	// ComfyUI computes these images before it has a child.
	samplers := []string{"KSampler", "PackSampler"}
	want := map[string][][]byte{}
	for _, sampler := range samplers {
		for seed := range directQueueLength {
			want[sampler] = append(want[sampler], comfy.run(comfy.directPrompt(sampler, seed)))
		}
	}

	comfy.useSecondGPU()
	for _, sampler := range samplers {
		comfy.finish(comfy.queueOn("first/cuda:1", comfy.directPrompt(sampler, directQueueLength))) // The child loads the model.
		before := comfy.countPackSamplings()
		served := comfy.runDirectQueue(sampler, want[sampler])
		t.Logf("%s: the child served %d of %d prompts", sampler, served, directQueueLength)
		if local := comfy.countPackSamplings() - before; sampler == "PackSampler" && local != directQueueLength-served {
			t.Errorf("ComfyUI ran %s %d times, although the child served %d of %d prompts", sampler, local, served, directQueueLength)
		}
	}

	if !bytes.Equal(comfy.finish(comfy.queueOn("first/cuda:1", comfy.directPrompt("SavingSampler", 0))), want["KSampler"][0]) {
		t.Error("SavingSampler: the image differs from that of ComfyUI alone")
	}
	diary, err := os.ReadFile(filepath.Join(base, "output", "diary.txt"))
	if string(diary) != "sampled" {
		t.Errorf("SavingSampler wrote %q (%v), want one entry", diary, err)
	}

	comfy.request(http.MethodPost, "/settings", []byte(`{"distorch.prepareNext": true}`), nil)
	for _, sampler := range []string{"PathSampler", "NativeSampler"} {
		comfy.requireFreshRead(sampler, want["KSampler"])
	}
}

// requireFreshRead changes the file with a sampler's seed after the child has read it. want has the image of each seed.
func (c comfyUI) requireFreshRead(sampler string, want [][]byte) {
	seedFile := filepath.Join(c.dir, "input", "seed.txt")
	check(c.t, os.WriteFile(seedFile, []byte("1"), 0o600))
	id := c.queueOn("first/cuda:1", c.directPrompt(sampler, 0))
	if !bytes.Equal(c.finish(id), want[1]) || !c.isServedDirectly(id) {
		c.t.Errorf("%s: the child did not make the image of seed 1", sampler)
	}

	next := c.directPrompt(sampler, 1)
	c.prepare(next)
	check(c.t, os.WriteFile(seedFile, []byte("02"), 0o600))
	if !bytes.Equal(c.run(next), want[2]) {
		c.t.Errorf("%s: the image does not have the seed of the changed file", sampler)
	}
}

// prepare announces the next prompt as the page does, and waits until the child has computed it.
func (c comfyUI) prepare(p prompt) {
	body, err := json.Marshal(map[string]any{"prompt": p, "extra_data": struct{}{}})
	check(c.t, err)
	c.request(http.MethodPost, "/api/distorch/next", body, nil)
	await(withDeadline(c.t), c.t, c.process, "the next prompt's job", func() bool {
		var sidebar struct {
			Lookahead struct{ Prompts []struct{ State string } }
		}
		c.request(http.MethodGet, "/api/distorch/sidebar", nil, &sidebar)
		prompts := sidebar.Lookahead.Prompts
		return len(prompts) == 1 && prompts[0].State == "done"
	})
}

// directPrompt returns the demo with ComfyUI's own loaders, a LoRA, and a sampler that draws noise in each step.
func (c comfyUI) directPrompt(sampler string, seed int) prompt {
	p := c.demoPrompt()
	p["loader"] = node{"UNETLoader", inputs{"unet_name": modelName, "weight_dtype": "default"}}
	p["1"] = node{"LoraLoaderModelOnly", inputs{"model": link("loader"), "lora_name": loraName, "strength_model": 1}}
	p["6"] = node{sampler, p["6"].Inputs}
	p["6"].Inputs["seed"] = seed
	p["6"].Inputs["sampler_name"] = "euler_ancestral"
	return p
}

// useSecondGPU turns the switch on, and waits until a child has passed its readiness job.
func (c comfyUI) useSecondGPU() {
	settings := `{"distorch.useOtherPCs": true, "distorch.route": "automatic", "distorch.shareSingleImages": false, "distorch.allowedPacks": "two_gpus"}`
	c.request(http.MethodPost, "/settings", []byte(settings), nil)
	var sidebar struct {
		Lookahead struct{ Readiness struct{ State string } }
	}
	await(withDeadline(c.t), c.t, c.process, "the readiness job", func() bool {
		raw := c.request(http.MethodGet, "/api/distorch/sidebar", nil, &sidebar)
		if sidebar.Lookahead.Readiness.State == "failed" {
			c.t.Fatalf("the readiness job failed: %s", raw)
		}
		return sidebar.Lookahead.Readiness.State == "ready"
	})
}

// runDirectQueue queues one prompt for each wanted image, and returns how many of them a child has served.
func (c comfyUI) runDirectQueue(sampler string, want [][]byte) (served int) {
	ids := make([]string, len(want))
	for seed := range ids {
		ids[seed] = c.queue(c.directPrompt(sampler, seed))
	}
	for seed, id := range ids {
		if !bytes.Equal(c.finish(id), want[seed]) {
			c.t.Errorf("%s with seed %d: the image differs from that of ComfyUI alone", sampler, seed)
		}
		if c.isServedDirectly(id) {
			served++
		}
	}
	if served == 0 {
		c.t.Errorf("%s: the child served no prompt: %s", sampler, c.request(http.MethodGet, "/api/distorch/sidebar", nil, nil))
	}
	return served
}

func (c comfyUI) isServedDirectly(id string) bool {
	sampler := c.readOrigin(id)
	return sampler.Route != "here" && sampler.Engine == directEngine
}

// countPackSamplings returns how often ComfyUI's own process has run the node PackSampler.
func (c comfyUI) countPackSamplings() int {
	var counts struct{ Samplings int }
	c.request(http.MethodGet, "/two_gpus/counts", nil, &counts)
	return counts.Samplings
}
