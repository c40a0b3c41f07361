// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// recordingWorker starts a worker whose node pack has the loaders of recorded models.
func recordingWorker(t *testing.T, cfg comfyworker.Config) *comfyworker.Worker {
	t.Helper()
	const clips = `[["(none)", "clip.safetensors", "t5/xxl.safetensors"]]`
	cfg.Classes = map[string]json.RawMessage{
		packCLIP:           json.RawMessage(`{"input": {"required": {}, "optional": {"clip_name1": ` + clips + `, "clip_name2": ` + clips + `}}, "output": ["CLIP"]}`),
		"DistorchLoadVAE":  json.RawMessage(`{"input": {"required": {"vae_name": [["vae.safetensors", "remote.safetensors"]]}}, "output": ["VAE"]}`),
		packCheckpoint:     json.RawMessage(`{"input": {"required": {"ckpt_name": [["xl.safetensors"]]}}, "output": ["MODEL", "CLIP", "VAE"]}`),
		"DualCLIPLoader":   json.RawMessage(`{"input": {"required": {"clip_name1": [[]], "clip_name2": [[]], "type": [["flux"]]}}, "output": ["CLIP"]}`),
		"TomePatchModel":   json.RawMessage(patcher),
		"ModelMergeSimple": json.RawMessage(patcher),
		"TrainLoraNode":    json.RawMessage(patcher),
	}
	return packed(t, cfg, "flux.safetensors")
}

func recordingPool(t *testing.T, records bool, w *comfyworker.Worker) *Pool {
	t.Helper()
	p := started(t, Config{Models: func() []Model { return []Model{{File: "flux.safetensors"}} }, RunsRecordedModels: func() bool { return records }}, w)
	eventually(t, p, "the models are known", func() bool { p.mu.Lock(); defer p.mu.Unlock(); return len(p.models) == 1 })
	return p
}

// withNode returns the basic prompt with another class and inputs for one node.
func withNode(t *testing.T, id, class, inputs string) string {
	t.Helper()
	all, err := parseObject([]byte(basic))
	if err != nil {
		t.Fatal(err)
	}
	return string(all.With(id, json.RawMessage(`{"class_type": "`+class+`", "inputs": {`+inputs+`}}`)).JSON())
}

func TestPartLoadersAreReplaced(t *testing.T) {
	w := recordingWorker(t, comfyworker.Config{})
	p := recordingPool(t, true, w)
	info, _ := p.ObjectInfo()
	for _, tc := range []struct{ id, class, inputs, wantClass, wantInputs string }{
		{"10", "VAELoader", `"vae_name": "vae.safetensors"`, "VAELoader", `"vae_name": "vae.safetensors"`},
		{"10", "VAELoaderMultiGPU", `"vae_name": "remote.safetensors", "device": "cuda:1"`, "DistorchLoadVAE", `"vae_name": "remote.safetensors", "compare_files": true`},
		{
			"5", "CLIPLoaderDisTorch2MultiGPU", `"clip_name": "clip.safetensors", "type": "sd3", "device": "cuda:1", "virtual_vram_gb": 2, "donor_device": "cpu"`,
			packCLIP, `"clip_name1": "clip.safetensors", "type": "sd3", "virtual_vram_gb": 2, "compare_files": true`,
		},
		{
			"5", "DualCLIPLoaderDisTorch2MultiGPU", `"clip_name1": "clip.safetensors", "clip_name2": "t5\\xxl.safetensors", "type": "flux", "device": "cuda:1", "expert_mode_allocations": "cuda:1,1gb;cpu,*"`,
			packCLIP, `"clip_name1": "clip.safetensors", "clip_name2": "t5/xxl.safetensors", "type": "flux", "allocation": "cuda:1,1gb;cpu,*#cuda:1", "compare_files": true`,
		},
		{
			"4", "CheckpointLoaderAdvancedDisTorch2MultiGPU", `"ckpt_name": "xl.safetensors", "unet_virtual_vram_gb": 3, "clip_virtual_vram_gb": 0.5`,
			packCheckpoint, `"ckpt_name": "xl.safetensors", "virtual_vram_gb": 3, "clip_allocation": "virtual_vram=0.5gb", "compare_files": true`,
		},
	} {
		want := sentNode{Class: tc.wantClass}
		if err := json.Unmarshal([]byte("{"+tc.wantInputs+"}"), &want.Inputs); err != nil {
			t.Fatal(err)
		}
		if _, _, err := ran(t, p, prompted(t, "p", withNode(t, tc.id, tc.class, tc.inputs))); err != nil || info[tc.class] == nil {
			t.Errorf("%s: offered: %t, error: %v", tc.class, info[tc.class] != nil, err)
		} else if d := cmp.Diff(want, sentTo(t, w)[tc.id]); d != "" {
			t.Errorf("%s: %s", tc.class, d)
		}
	}
	if offered := string(info["CLIPLoaderMultiGPU"]); !strings.Contains(offered, "t5/xxl") || strings.Contains(offered, "(none)") || !strings.Contains(offered, `"output":["CLIP"]`) {
		t.Errorf("CLIPLoaderMultiGPU is offered as %s", offered)
	}
	if err := p.Check(prompted(t, "p", withNode(t, "10", "VAELoaderMultiGPU", `"vae_name": "absent.safetensors"`))); !errors.As(err, new(*comfy.NoWorkerError)) {
		t.Errorf("a file that is nowhere: %v", err)
	}
}

func TestRecordingDecidesWhatIsReplaced(t *testing.T) {
	vae := withNode(t, "10", "VAELoaderMultiGPU", `"vae_name": "vae.safetensors", "device": "cuda:1"`)
	for records, want := range map[bool][]string{
		true:  {"DistorchLoadVAE", DefaultLoader, DefaultLoader, "UNETLoader"},
		false: {"VAELoader", "UNETLoader", "UNETLoader", "UNETLoader"},
	} {
		w := recordingWorker(t, comfyworker.Config{})
		p := recordingPool(t, records, w)
		var got []string
		for _, tc := range [][2]string{{"10", vae}, {"4", patched("TomePatchModel")}, {"4", patched("ModelMergeSimple")}, {"4", patched("TrainLoraNode")}} {
			if _, _, err := ran(t, p, prompted(t, "p", tc[1])); err != nil {
				t.Fatal(err)
			}
			got = append(got, sentTo(t, w)[tc[0]].Class)
		}
		if d := cmp.Diff(want, got); d != "" {
			t.Errorf("the cluster records: %t: %s", records, d)
		}
	}
}

func TestRefusedPartIsLoadedByTheWorker(t *testing.T) {
	source, err := os.ReadFile("../../../comfyui/split_model/recording/refusal.py")
	if err != nil || !strings.Contains(string(source), ownLoaderAdvice) {
		t.Errorf("the node pack's refusals lack %q: %v", ownLoaderAdvice, err)
	}
	w := recordingWorker(t, comfyworker.Config{Node: func(_ context.Context, n comfyworker.Node, _ int) error {
		if n.Class == "DistorchLoadVAE" {
			return &comfyworker.Exception{Type: "DistorchNeedsLocalModel", Message: "distorch cannot run this on the cluster; " + ownLoaderAdvice}
		}
		return nil
	}})
	_, _, err = ran(t, recordingPool(t, true, w), prompted(t, "p", withNode(t, "10", "VAELoaderMultiGPU", `"vae_name": "vae.safetensors"`)))
	if got := sentTo(t, w)["10"].Class; err != nil || got != "VAELoader" {
		t.Errorf("the worker ran %s: %v", got, err)
	}
}
