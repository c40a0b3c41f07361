// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan_test

import (
	"errors"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// own and diffusers are the headers of a published file under both kinds of names.
func own(p arch.Params) map[string]arch.Tensor {
	out, shapes := map[string]arch.Tensor{}, p.Names().Shapes
	for name, s := range p.Build(arch.Options{}).Weights() {
		if stored, ok := shapes[name]; ok {
			s = stored
		}
		out[name] = arch.Tensor{Shape: s, DType: tensor.F16}
	}
	return out
}

func diffusers(p arch.Params) map[string]arch.Tensor {
	out, weights := map[string]arch.Tensor{}, own(p)
	for name, s := range p.Names().Diffusers {
		out[s.Slices[0].Tensor] = weights[name]
	}
	return out
}

func TestRecognisesPublishedFiles(t *testing.T) {
	variants := map[string]string{
		"wan2.1-14b": "WAN text to video", "wan2.1-1.3b": "WAN text to video", "wan2.1-i2v-14b": "WAN 2.1 image to video",
		"wan2.1-flf2v-14b": "WAN 2.1 first and last frame to video", "wan2.2-14b": "WAN text to video",
		"wan2.2-i2v-14b": "WAN 2.2 image to video", "wan2.2-5b": "WAN 2.2 5B", "wan2.1-vace-14b": "WAN VACE", "wan2.1-vace-1.3b": "WAN VACE",
		"wan2.2-fun-control-14b": "WAN 2.2 Fun control", "wan2.2-fun-camera-14b": "WAN 2.2 Fun camera",
		"wan2.1-causal-1.3b": "WAN causal", "wan2.1-causal-14b": "WAN causal",
	}
	for _, p := range (wan.Family{}).Published() {
		for names, tensors := range map[string]map[string]arch.Tensor{"ComfyUI's": own(p.Params), "diffusers": diffusers(p.Params)} {
			if len(tensors) == 0 {
				continue // diffusers has no such model
			}
			metadata := map[string]string{}
			if p.Params.(wan.Model).Causal {
				metadata["config"] = `{"transformer": {"causal_ar": true}}`
			}
			r, err := families.Recognise(tensors, metadata)
			if err != nil {
				t.Errorf("%s, %s names: %v", p.Name, names, err)
				continue
			}
			if d := cmp.Diff(p.Params, r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != "wan" || r.Variant != variants[p.Name] {
				t.Errorf("%s, %s names: %s %s, unknown %v (-want +got):\n%s", p.Name, names, r.Arch, r.Variant, r.Unknown, d)
			}
		}
	}
}

func TestRefusesDamagedFiles(t *testing.T) {
	p := (wan.Family{}).Published()[1].Params
	add := func(name string) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) { m[name] = arch.Tensor{Shape: tensor.Shape{8}, DType: tensor.F16} }
	}
	narrow := func(name string, shape ...int64) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) { m[name] = arch.Tensor{Shape: shape, DType: tensor.F16} }
	}
	for _, tc := range []struct {
		want   string
		kind   error
		damage func(map[string]arch.Tensor)
	}{
		{`WAN without "blocks.3.ffn.2.bias"`, arch.ErrMalformed, func(m map[string]arch.Tensor) { delete(m, "blocks.3.ffn.2.bias") }},
		{"blocks.2 is missing, but there is blocks.29", arch.ErrMalformed, func(m map[string]arch.Tensor) {
			maps.DeleteFunc(m, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "blocks.2.") })
		}},
		{"tensor time_projection.1.weight is [8,8], must be [9216,1536]", arch.ErrMalformed, narrow("time_projection.1.weight", 8, 8)},
		{"takes 8 channels, fewer than the 16", arch.ErrMalformed, narrow("patch_embedding.weight", 1536, 8, 1, 2, 2)},
		{"tensor head.head.weight is [3,1536], must have rows for each of 4 cells", arch.ErrMalformed, narrow("head.head.weight", 3, 1536)},
		{"add the metadata key num_heads", arch.ErrMalformed, narrow("patch_embedding.weight", 100, 16, 1, 2, 2)},
		{"this is WAN Animate", arch.ErrNotSupported, add("face_adapter.fuser_blocks.0.k_norm.weight")},
		{"this is WAN S2V", arch.ErrNotSupported, add("casual_audio_encoder.encoder.final_linear.weight")},
	} {
		tensors := own(p)
		tc.damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, tc.kind) || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%v, want %s", err, tc.want)
		}
	}
}

// What no program runs is refused by what is wrong with it.
func TestRefusesMixedModels(t *testing.T) {
	vace := (wan.Family{}).Published()[4].Params.(wan.Model)
	with := func(change func(*wan.Model)) map[string]arch.Tensor {
		m := vace
		change(&m)
		return own(m)
	}
	uneven := own(vace)
	maps.DeleteFunc(uneven, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "vace_blocks.7.") })
	gap := own(vace)
	maps.DeleteFunc(gap, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "vace_blocks.3.") })
	lacks := own(vace)
	delete(lacks, "vace_blocks.3.after_proj.bias")
	for _, tc := range []struct {
		want    string
		kind    error
		tensors map[string]arch.Tensor
	}{
		{"parts of several kinds", arch.ErrNotSupported, with(func(m *wan.Model) { m.Concat = 20 })},
		{"parts of several kinds", arch.ErrNotSupported, with(func(m *wan.Model) { m.Reference = 16 })},
		{"takes 7 channels beside the noise", arch.ErrNotSupported, with(func(m *wan.Model) { m.Concat = 7 })},
		{"7 blocks for control videos do not spread evenly over 40", arch.ErrNotSupported, uneven},
		{"vace_blocks.3 is missing, but there is vace_blocks.7", arch.ErrMalformed, gap},
		{`WAN without "vace_blocks.3.after_proj.bias"`, arch.ErrMalformed, lacks},
	} {
		if _, err := families.Recognise(tc.tensors, nil); !errors.Is(err, tc.kind) || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%v, want %s", err, tc.want)
		}
	}
}

// The frequencies of the time's embedding are upstream's, to the last bit.
func TestFrequencies(t *testing.T) {
	f, err := safetensors.Open(filepath.Join("..", "testdata", "golden", "tables", "io.safetensors"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	want, _, err := f.Float32s("freq.pow.128")
	if err != nil {
		t.Fatal(err)
	}
	m := (wan.Family{}).Smallest().Build(arch.Options{})
	i := slices.IndexFunc(m.Constants, func(c graph.Constant) bool { return c.Recipe == graph.Literal })
	if got := m.Constants[i].Values; !slices.Equal(got, want) {
		t.Errorf("frequencies %v, want %v", got, want)
	}
}
