// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestReplacedLoaderGetsThePrecision(t *testing.T) {
	const inputs = `"precision": [["comfyui", "exact", "fastest"], {"default": "comfyui"}], "kernels": ["STRING", {"default": ""}], "workload"`
	current := strings.Replace(ours, `"workload"`, inputs, 1)
	for _, c := range []struct{ name, loader, setting, weights, deployment, want string }{
		{"no setting", current, "", "default", "", "|"},
		{"the setting", current, "comfyui", "default", "", "comfyui|"},
		{"fp8 products", current, "exact", "fp8_e4m3fn_fast", "", "|fp8=fastest"},
		{"a deployment has its own", current, "comfyui", "fp8_e4m3fn_fast", "flux-demo", "|"},
	} {
		p := &Pool{cfg: Config{Loader: DefaultLoader, Precision: c.setting}}
		classes, err := parseClasses([]byte(`{"` + DefaultLoader + `": ` + c.loader + `}`))
		if err != nil {
			t.Fatal(err)
		}
		w := &worker{classes: classes}
		model := offeredModel{Model: Model{File: "flux.safetensors", Deployment: c.deployment}}
		l, _ := loaderOf(unetLoader)
		in, _ := p.loaderInputs(p.packLoaderOf(w), model, l, objectOf(field("weight_dtype", quote(c.weights))))
		if got := in.Text(precisionInput) + "|" + in.Text(kernelsInput); in == nil || got != c.want {
			t.Errorf("%s: got %s, want %q", c.name, in.JSON(), c.want)
		}
	}
}

func TestPackThatLacksAnInputGetsNoModelOfTheCluster(t *testing.T) {
	fp8 := strings.Replace(basic, `"weight_dtype": "default"`, `"weight_dtype": "fp8_e4m3fn_fast"`, 1)
	if fp8 == basic {
		t.Fatal("the prompt has no weight_dtype")
	}
	models := []Model{{File: "flux.safetensors"}}
	w := scripted(t, comfyworker.Config{Classes: map[string]json.RawMessage{DefaultLoader: json.RawMessage(strings.Replace(ours, insteadInput, "other", 1))}})
	if _, _, err := ran(t, clustered(t, models, w), prompted(t, "p", basic)); err != nil || sentTo(t, w)["4"].Class != unetLoader {
		t.Errorf("a pack that cannot compare contents has replaced the worker's file, or the prompt failed: %v", err)
	}
	without := usual()
	without["UNETLoader.unet_name"] = nil
	w = scripted(t, comfyworker.Config{Files: without, Classes: map[string]json.RawMessage{DefaultLoader: json.RawMessage(ours)}})
	if _, err := clustered(t, models, w).Reserve(prompted(t, "p", fp8)); err == nil || !strings.Contains(err.Error(), "lacks the input kernels: run `distorch comfy install DIR`") {
		t.Errorf("without the file: %v", err)
	}
}
