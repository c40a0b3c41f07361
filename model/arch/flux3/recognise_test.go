// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux3_test

import (
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux3"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// own and diffusers are the headers of a published file under both kinds of names.
func own(p arch.Params) map[string]arch.Tensor {
	out := map[string]arch.Tensor{}
	for name, s := range p.Build(arch.Options{}).Weights() {
		out[name] = arch.Tensor{Shape: s, DType: tensor.BF16}
	}
	return out
}

func diffusers(p arch.Params) map[string]arch.Tensor {
	out, weights := map[string]arch.Tensor{}, own(p)
	for name, s := range p.Names().Diffusers {
		for _, part := range s.Slices {
			t := weights[name]
			t.Shape = t.Shape.Clone()
			t.Shape[0] = part.First + part.Rows
			if before, ok := out[part.Tensor]; !ok || before.Shape[0] < t.Shape[0] {
				out[part.Tensor] = t
			}
		}
	}
	return out
}

// apart has queries, keys and values of a block in three tensors, and the names of
// norms that ComfyUI writes.
func apart(p arch.Params) map[string]arch.Tensor {
	out := own(p)
	for name, t := range maps.Clone(out) {
		if block, ok := strings.CutSuffix(name, "qkv.weight"); ok {
			delete(out, name)
			for _, part := range []string{"q", "k", "v"} {
				out[block+part+"_proj.weight"] = arch.Tensor{Shape: tensor.Shape{t.Shape[1], t.Shape[1]}, DType: t.DType}
			}
		}
		if norm, ok := strings.CutSuffix(name, "_norm.scale"); ok {
			delete(out, name)
			out[norm+"_norm.weight"] = t
		}
	}
	return out
}

func TestRecognisesPublishedFiles(t *testing.T) {
	for _, p := range (flux3.Family{}).Published() {
		tensors := 357
		if strings.HasSuffix(p.Name, "klein") {
			tensors = 359
		}
		if n := len(apart(p.Params)); n != tensors {
			t.Errorf("%s: %d tensors, its file has %d", p.Name, n, tensors)
		}
		for names, file := range map[string]map[string]arch.Tensor{"its own": own(p.Params), "apart": apart(p.Params), "diffusers": diffusers(p.Params)} {
			r, err := families.Recognise(file, nil)
			if err != nil {
				t.Errorf("%s, %s names: %v", p.Name, names, err)
				continue
			}
			if d := cmp.Diff(p.Params, r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != "flux3" || r.Variant != p.Title {
				t.Errorf("%s, %s names: %s %s, unknown %v (-want +got):\n%s", p.Name, names, r.Arch, r.Variant, r.Unknown, d)
			}
			for name := range p.Params.Build(arch.Options{}).Weights() {
				for _, s := range r.Source(name).Slices {
					if _, ok := file[s.Tensor]; !ok {
						t.Errorf("%s, %s names: %s comes from %s, which is not there", p.Name, names, name, s.Tensor)
					}
				}
			}
		}
	}
}

func TestRefusals(t *testing.T) {
	p := (flux3.Family{}).Published()[1].Params
	for want, damage := range map[string]func(map[string]arch.Tensor){
		`FLUX.3 without "txt_in.weight"`: func(m map[string]arch.Tensor) { delete(m, "txt_in.weight") },
		"single_blocks.7 is missing, but there is single_blocks.27": func(m map[string]arch.Tensor) {
			maps.DeleteFunc(m, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "single_blocks.7.") })
		},
		`without "content_mode_blocks.image.3.k_proj.weight"`: func(m map[string]arch.Tensor) { delete(m, "content_mode_blocks.image.3.k_proj.weight") },
		"tensor content_mode_blocks.image_cond.2.mlp_in.weight is [8,8], must be [18432,3072]": func(m map[string]arch.Tensor) {
			m["content_mode_blocks.image_cond.2.mlp_in.weight"] = arch.Tensor{Shape: tensor.Shape{8, 8}, DType: tensor.BF16}
		},
	} {
		tensors := apart(p)
		damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, arch.ErrMalformed) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

// A distilled model is told the noise level behind the step's own.
func TestTarget(t *testing.T) {
	step := families.StepInputs("flux3")
	if !step.Takes("sample_sigmas") {
		t.Fatal("the family does not take the noise levels of a run")
	}
	one := func(v ...float32) arch.Input { return arch.Input{Shape: tensor.Shape{int64(len(v))}, Values: v} }
	for _, tc := range []struct{ at, want float32 }{{1, 0.75}, {0.7499, 0.3}, {0.3, 0}, {0, 0}} {
		made, err := step.Make(map[string]arch.Input{"timestep": one(tc.at), "sample_sigmas": one(1, 0.75, 0.3, 0)})
		if want := map[string]arch.Input{"timestep": one(tc.at), "target": one(tc.want)}; err != nil || !cmp.Equal(want, made) {
			t.Errorf("at %g: %v, %v; want %v", tc.at, made, err, want)
		}
	}
	if _, err := step.Make(map[string]arch.Input{"timestep": one(1), "sample_sigmas": one()}); err == nil {
		t.Error("a run without noise levels is taken")
	}
}

// Every trainer's name of a layer means the same rows (ComfyUI comfy/lora.py).
func TestNamesOfLoRAs(t *testing.T) {
	const d = 3072
	p := (flux3.Family{}).Published()[0].Params
	g := p.Build(arch.Options{})
	type rows struct {
		weight      string
		first, rows int64
	}
	for layer, want := range map[string]rows{
		"diffusion_model.single_blocks.3.k_proj":                  {"single_blocks.3.qkv.weight", d, d},
		"lora_unet_single_blocks_3_v_proj":                        {"single_blocks.3.qkv.weight", 2 * d, d},
		"diffusion_model.single_blocks.3.qkv":                     {"single_blocks.3.qkv.weight", 0, 3 * d},
		"transformer.single_transformer_blocks.3.attn.to_k":       {"single_blocks.3.qkv.weight", d, d},
		"transformer.mode_blocks.image_cond.1.attn.to_out.0":      {"content_mode_blocks.image_cond.1.attn_out.weight", 0, d},
		"transformer.txt_mode_blocks.4.ff.linear_in":              {"txt_mode_blocks.4.mlp_in.weight", 0, 6 * d},
		"lora_unet_content_mode_blocks_image_0_attn_out":          {"content_mode_blocks.image.0.attn_out.weight", 0, d},
		"diffusion_model.early_stream_modulations.image_cond.lin": {"early_stream_modulations.image_cond.lin.weight", 0, 3 * d},
	} {
		f, err := lora.Read([]lora.Tensor{
			{Name: layer + ".lora_A.weight", DType: tensor.BF16, Shape: tensor.Shape{16, d}},
			{Name: layer + ".lora_B.weight", DType: tensor.BF16, Shape: tensor.Shape{want.rows, 16}},
		}, nil)
		if err != nil {
			t.Fatal(err)
		}
		patch := lora.Match(g, p, f)
		pairs := patch.Pairs[want.weight]
		if patch.Err() != nil || len(pairs) != 1 || pairs[0].First != want.first || pairs[0].Rows != want.rows {
			t.Errorf("%s changes %+v, unused %v: %v; want %+v", layer, patch.Pairs, patch.Unused, patch.Err(), want)
		}
	}
}
