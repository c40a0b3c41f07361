// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families_test

import (
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/tensor"
)

// publishedHeader returns the header of a published model's file.
func publishedHeader(t *testing.T, name string) map[string]arch.Tensor {
	t.Helper()
	for _, p := range families.Published() {
		if p.Name != name {
			continue
		}
		shapes := p.Params.Build(arch.Options{}).Weights()
		maps.Copy(shapes, p.Params.Names().Shapes)
		header := map[string]arch.Tensor{}
		for name, shape := range shapes {
			header[name] = arch.Tensor{Shape: shape, DType: tensor.BF16}
		}
		return header
	}
	t.Fatalf("no published model is called %s", name)
	return nil
}

// checkRefusal wants a refusal as unsupported that contains want, or none for "".
func checkRefusal(t *testing.T, what string, err error, want string) {
	t.Helper()
	if want == "" && err != nil || want != "" && (!errors.Is(err, arch.ErrNotSupported) || !strings.Contains(err.Error(), want)) {
		t.Errorf("%s: %v, want the refusal %q", what, err, want)
	}
}

// A file is not run as the plain model if its metadata makes ComfyUI build another.
func TestMetadataThatSelectsAnotherModel(t *testing.T) {
	const i2v, t2v = "wan2.1-i2v-14b", "wan2.1-1.3b"
	for _, c := range []struct{ model, config, want string }{
		{i2v, `"model_type": "animate2"`, "this is WAN Animate 2"},
		{t2v, `"model_type": "flow_rvs"`, "this is FlowRVS"},
		{t2v, `"model_type": "t2v", "causal_ar": true`, ""},
		{i2v, `"causal_ar": true`, "image to video cannot run as a causal model"},
		{"wan2.2-5b", `"causal_ar": true`, "5B cannot run as a causal model"},
		{t2v, `"model_type": "next_year"`, `sets model_type to "next_year"`},
		{t2v, `"model_type": "vace"`, `sets model_type to "vace"`},
		{t2v, `"model_type": ["t2v"]`, "sets model_type"},
		{t2v, `"image_model": "ltxv"`, "sets image_model"},
		{t2v, `"eps": 1e-5`, "sets eps"},
		{t2v, `"num_heads": 24`, "only num_heads 12 is supported"},
		{t2v, `"model_type": "t2v", "causal_ar": false, "eps": 1e-06, "num_heads": 12, "patch_size": [1, 2, 2], "text_len": 512`, ""},
		{i2v, `"model_type": "i2v", "in_dim": 36`, ""},
		{"wan2.2-i2v-14b", `"model_type": "i2v"`, ""},
		{"wan2.2-5b", `"model_type": "ti2v"`, ""},
		{"wan2.1-vace-1.3b", `"model_type": "vace"`, ""},
		{"ltx-2", `"rope_type": "interleaved"`, "sets rope_type"},
		{"ltx-2", `"av_ca_timestep_scale_multiplier": 1`, "sets av_ca_timestep_scale_multiplier"},
		{"ltx-2", `"rope_type": "split", "timestep_scale_multiplier": 1000.0, "positional_embedding_max_pos": [20, 2048, 2048]`, ""},
		{"ltxv-2b", `"use_middle_indices_grid": true`, "sets use_middle_indices_grid"},
		{"ltxv-2b", `"timestep_scale_multiplier": 1000, "qk_norm": "rms_norm"`, ""},
		{"flux1-dev", `"model_type": "animate2"`, ""}, // ComfyUI reads no configuration of FLUX.1
	} {
		_, err := families.Recognise(publishedHeader(t, c.model), map[string]string{"config": `{"transformer": {` + c.config + `}}`})
		checkRefusal(t, c.model+" with "+c.config, err, c.want)
	}
	for _, text := range []string{"another program's text", `{"transformer": 3}`, `{"vae": {}}`, "null"} {
		_, err := families.Recognise(publishedHeader(t, t2v), map[string]string{"config": text})
		checkRefusal(t, text, err, "")
	}
}

// Tensors that make ComfyUI build another model are not ignored as unknown ones.
func TestTensorsThatSelectAnotherModel(t *testing.T) {
	for _, c := range []struct{ model, tensor, want string }{
		{"flux1-dev", "txt_norm.scale", "normalises its text"},
		{"flux1-dev", "double_blocks.0.img_mlp.gate_proj.weight", "this is Ovis-Image"},
		{"flux2-dev", "txt_norm.weight", "normalises its text"},
		{"flux2-dev", "vector_in.in_layer.weight", "takes pooled text"},
		{"ltxv-2b", "keyframes_abs_pos_embedding", "marks keyframes"},
		{"flux1-dev", "trainer.step", ""},
	} {
		header := publishedHeader(t, c.model)
		header[c.tensor] = arch.Tensor{Shape: tensor.Shape{8}, DType: tensor.BF16}
		_, err := families.Recognise(header, nil)
		checkRefusal(t, c.model+" with "+c.tensor, err, c.want)
	}

	longCat := publishedHeader(t, "flux1-schnell")
	maps.DeleteFunc(longCat, func(name string, _ arch.Tensor) bool { return strings.HasPrefix(name, "vector_in.") })
	longCat["txt_in.weight"] = arch.Tensor{Shape: tensor.Shape{3072, 3584}, DType: tensor.BF16}
	_, err := families.Recognise(longCat, nil)
	checkRefusal(t, "LongCat-Image", err, "this is LongCat-Image")

	module := publishedHeader(t, "wan2.1-vace-1.3b")
	maps.DeleteFunc(module, func(name string, _ arch.Tensor) bool { return !strings.HasPrefix(name, "vace_") })
	_, err = families.Recognise(module, nil)
	checkRefusal(t, "the VACE module", err, "VACE module alone")
}

// ggml's tools leave out a first dimension of 1.
func TestTensorsWithoutTheirLeadingOne(t *testing.T) {
	for _, p := range families.Published() {
		header := publishedHeader(t, p.Name)
		want, err := families.Recognise(header, nil)
		if err != nil {
			t.Fatalf("%s: %v", p.Name, err)
		}
		for name, x := range header {
			if len(x.Shape) > 1 && x.Shape[0] == 1 {
				header[name] = arch.Tensor{Shape: x.Shape[1:], DType: x.DType}
			}
		}
		if got, err := families.Recognise(header, nil); err != nil || got.Variant != want.Variant {
			t.Errorf("%s: %v", p.Name, err)
		}
	}
}
