// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"strings"
	"testing"
)

func TestReplacedLoaderGetsThePrecision(t *testing.T) {
	const inputs = `"precision": [["comfyui", "exact", "fastest"], {"default": "comfyui"}], "kernels": ["STRING", {"default": ""}], "workload"`
	current := strings.Replace(ours, `"workload"`, inputs, 1)
	for _, c := range []struct{ name, loader, setting, weights, deployment, want string }{
		{"no setting", current, "", "default", "", "|"},
		{"the setting", current, "comfyui", "default", "", "comfyui|"},
		{"fp8 products", current, "exact", "fp8_e4m3fn_fast", "", "|fp8=fastest"},
		{"a deployment has its own", current, "comfyui", "fp8_e4m3fn_fast", "flux-demo", "|"},
		{"a pack of the last release", ours, "comfyui", "fp8_e4m3fn_fast", "", "|"},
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
