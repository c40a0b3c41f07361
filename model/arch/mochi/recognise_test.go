// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mochi_test

import (
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/mochi"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

func published() arch.Params { return (mochi.Family{}).Published()[0].Params }

// own and diffusers are the headers of the published file under both kinds of names.
func own() map[string]arch.Tensor {
	out, shapes := map[string]arch.Tensor{}, published().Names().Shapes
	for name, s := range published().Build(arch.Options{}).Weights() {
		if stored, ok := shapes[name]; ok {
			s = stored
		}
		out[name] = arch.Tensor{Shape: s, DType: tensor.BF16}
	}
	return out
}

func diffusers() map[string]arch.Tensor {
	out, weights := map[string]arch.Tensor{}, own()
	for name, s := range published().Names().Diffusers {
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

func TestRecognisesPublishedFiles(t *testing.T) {
	for names, tensors := range map[string]map[string]arch.Tensor{"Genmo": own(), "diffusers": diffusers()} {
		r, err := families.Recognise(tensors, nil)
		if err != nil {
			t.Errorf("%s names: %v", names, err)
			continue
		}
		if d := cmp.Diff(published(), r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != "mochi" || r.Variant != "Mochi" {
			t.Errorf("%s names: %s %s, unknown %v (-want +got):\n%s", names, r.Arch, r.Variant, r.Unknown, d)
		}
	}
	if weights, named := own(), published().Names().Diffusers; len(named) != len(weights) {
		t.Errorf("diffusers' names are of %d weights, the graph has %d", len(named), len(weights))
	}
}

func TestRefusals(t *testing.T) {
	set := func(name string, s ...int64) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) { m[name] = arch.Tensor{Shape: s, DType: tensor.BF16} }
	}
	drop := func(prefix string) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) {
			maps.DeleteFunc(m, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, prefix) })
		}
	}
	for want, tc := range map[string]struct {
		kind   error
		damage func(map[string]arch.Tensor)
	}{
		`Mochi without "x_embedder.proj.weight"`:                {arch.ErrMalformed, drop("x_embedder.proj.weight")},
		`Mochi without "blocks.7.mlp_y.w1.weight"`:              {arch.ErrMalformed, drop("blocks.7.mlp_y.w1")},
		"blocks.7 is missing, but there is blocks.47":           {arch.ErrMalformed, drop("blocks.7.")},
		"tensor blocks.46.mod_y.bias is [6144], must be [1536]": {arch.ErrMalformed, drop("blocks.47.")},
		"tensor t5_yproj.bias is [8], must be [1536]":           {arch.ErrMalformed, set("t5_yproj.bias", 8)},
		"tensor pos_frequencies is [3,24,63]":                   {arch.ErrMalformed, set("pos_frequencies", 3, 24, 63)},
		"whose latents have 16 channels":                        {arch.ErrNotSupported, set("x_embedder.proj.weight", 3072, 16, 2, 2)},
	} {
		tensors := own()
		tc.damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, tc.kind) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

// A latent has even sides.
func TestSizes(t *testing.T) {
	m := published().Build(arch.Options{})
	words, err := m.InferRequest(map[string]tensor.Shape{"x": {1, 12, 28, 60, 106}, "context": {1, 9, 4096}})
	if want := map[string]int64{"batch": 1, "frames": 168, "height": 480, "width": 848, "text_tokens": 9}; err != nil || !maps.Equal(words, want) {
		t.Errorf("%v, %v, want %v", words, err, want)
	}
	if _, err := m.InferRequest(map[string]tensor.Shape{"x": {1, 12, 1, 61, 106}}); err == nil || !strings.Contains(err.Error(), "must be a multiple of 16") {
		t.Errorf("61 rows: %v", err)
	}
}

// Every trainer's name of a layer means the same weight (ComfyUI comfy/lora.py).
func TestNamesOfLoRAs(t *testing.T) {
	g := published().Build(arch.Options{})
	for layer, rows := range map[string]int64{
		"blocks.5.attn.qkv_x":                              9216, // Genmo's trainer
		"diffusion_model.blocks.5.attn.qkv_x":              9216,
		"lora_unet_blocks_5_attn_qkv_x":                    9216,
		"transformer.transformer_blocks.5.attn1.to_k":      3072,
		"transformer_blocks.5.attn1.to_v":                  3072,
		"lora_transformer_transformer_blocks_5_attn1_to_q": 3072,
	} {
		f, err := lora.Read([]lora.Tensor{
			{Name: layer + ".lora_A.weight", DType: tensor.BF16, Shape: tensor.Shape{16, 3072}},
			{Name: layer + ".lora_B.weight", DType: tensor.BF16, Shape: tensor.Shape{rows, 16}},
		}, nil)
		if err != nil {
			t.Errorf("%s: %v", layer, err)
			continue
		}
		if patch := lora.Match(g, published(), f); patch.Err() != nil || len(patch.Pairs["blocks.5.attn.qkv_x.weight"]) != 1 || len(patch.Unused) > 0 {
			t.Errorf("%s changes %v, unused %v: %v", layer, patch.Pairs, patch.Unused, patch.Err())
		}
	}
}
