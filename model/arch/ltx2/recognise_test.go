// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/ltx2"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
)

// own are the tensors of a file under ComfyUI's names.
func own(p arch.Params) map[string]arch.Tensor {
	out, shapes := map[string]arch.Tensor{}, p.Names().Shapes
	for name, s := range p.Build(arch.Options{}).Weights() {
		if stored, ok := shapes[name]; ok {
			s = stored
		}
		out[name] = arch.Tensor{Shape: s, DType: tensor.BF16}
	}
	return out
}

// Published models are told by their tensors alone: community files have no metadata.
func TestRecognisesPublishedFiles(t *testing.T) {
	variants := []string{"LTX-2", "LTX-2.3", "LTX-2.5"}
	for i, p := range (ltx2.Family{}).Published() {
		r, err := families.Recognise(own(p.Params), nil)
		if err != nil {
			t.Errorf("%s: %v", p.Name, err)
			continue
		}
		if d := cmp.Diff(p.Params, r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != "ltx2" || r.Variant != variants[i] {
			t.Errorf("%s: %s %s, unknown %v (-want +got):\n%s", p.Name, r.Arch, r.Variant, r.Unknown, d)
		}
		// diffusers has the connectors as a model of their own.
		bare, ok := p.Params.(ltx2.Model)
		if !ok {
			t.Fatalf("%T is no model of the family", p.Params)
		}
		bare.Video, bare.Audio = ltx2.Connector{}, ltx2.Connector{}
		weights, renamed := own(bare), map[string]arch.Tensor{}
		for name, s := range bare.Names().Diffusers {
			renamed[s.Slices[0].Tensor] = weights[name]
		}
		if r, err = families.Recognise(renamed, nil); err != nil {
			t.Errorf("%s under diffusers' names: %v", p.Name, err)
		} else if d := cmp.Diff(arch.Params(bare), r.Params); d != "" || len(r.Unknown) > 0 {
			t.Errorf("%s under diffusers' names: unknown %v (-want +got):\n%s", p.Name, r.Unknown, d)
		}
	}
}

func TestRefusesDamagedFiles(t *testing.T) {
	p := (ltx2.Family{}).Published()[1].Params
	change := func(name string, shape ...int64) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) { m[name] = arch.Tensor{Shape: shape, DType: tensor.BF16} }
	}
	for _, tc := range []struct {
		want   string
		damage func(map[string]arch.Tensor)
	}{
		{`LTX-2 without "transformer_blocks.3.audio_ff.net.2.bias"`, func(m map[string]arch.Tensor) { delete(m, "transformer_blocks.3.audio_ff.net.2.bias") }},
		{"tensor transformer_blocks.7.attn1.to_q.weight is [8,8], must be [4096,4096]", change("transformer_blocks.7.attn1.to_q.weight", 8, 8)},
		{"tensor scale_shift_table is [3,4096]", change("scale_shift_table", 3, 4096)},
		{"heads do not divide", change("transformer_blocks.0.attn1.to_gate_logits.weight", 31, 4096)},
		{"connectors have 8 and 9 layers", change("audio_embeddings_connector.transformer_1d_blocks.8.attn1.to_q.weight", 2048, 2048)},
	} {
		tensors := own(p)
		tc.damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, arch.ErrMalformed) || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%v, want %s", err, tc.want)
		}
	}
}

// LoRAs name layers as Lightricks' trainer, ComfyUI, kohya's scripts and diffusers do.
func TestLoRANames(t *testing.T) {
	const rank = 4
	p := ltx2.Model{Channels: 16, Hidden: 64, Heads: 2, AudioHidden: 32, AudioHeads: 2, Blocks: 2}
	for layer, wide := range map[string][2]int64{
		"diffusion_model.transformer_blocks.1.attn1.to_q":               {64, 64},
		"transformer_blocks.0.audio_to_video_attn.to_k":                 {32, 32},
		"lora_unet_transformer_blocks_0_audio_ff_net_0_proj":            {32, 128},
		"transformer.transformer_blocks.0.video_to_audio_attn.to_out.0": {32, 32},
	} {
		f, err := lora.Parse([]lora.Tensor{
			{Name: layer + ".lora_A.weight", Shape: tensor.Shape{rank, wide[0]}, DType: tensor.F32},
			{Name: layer + ".lora_B.weight", Shape: tensor.Shape{wide[1], rank}, DType: tensor.F32},
		})
		if err != nil {
			t.Fatal(err)
		}
		if got := lora.Match(p.Build(arch.Options{}), p, f); got.Err() != nil || len(slices.Concat(got.Unused, got.Refused)) > 0 {
			t.Errorf("%s: %v, unused %v, refused %v", layer, got.Err(), got.Unused, got.Refused)
		}
	}
}
