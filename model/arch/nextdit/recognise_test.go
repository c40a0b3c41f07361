// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package nextdit_test

import (
	"errors"
	"maps"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/nextdit"
	"github.com/distorch/distorch/model/families"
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
			t.Shape[0] = part.Rows
			out[part.Tensor] = t
		}
	}
	return out
}

func published() []arch.Published {
	return append((nextdit.ZImage{}).Published(), (nextdit.Lumina2{}).Published()...)
}

func TestRecognisesPublishedFiles(t *testing.T) {
	for _, p := range published() {
		wrapped := map[string]arch.Tensor{}
		for name, x := range own(p.Params) {
			wrapped["dit."+name] = x
		}
		for names, tensors := range map[string]map[string]arch.Tensor{"its own": own(p.Params), "diffusers": diffusers(p.Params), "wrapped": wrapped} {
			r, err := families.Recognise(tensors, nil)
			if err != nil {
				t.Errorf("%s, %s names: %v", p.Name, names, err)
				continue
			}
			if d := cmp.Diff(p.Params, r.Params); d != "" || len(r.Unknown) > 0 || r.Arch != p.Params.Arch() || !strings.HasPrefix(p.Title, r.Variant) {
				t.Errorf("%s, %s names: %s %s, unknown %v (-want +got):\n%s", p.Name, names, r.Arch, r.Variant, r.Unknown, d)
			}
			values, err := arch.HyperParameters(r.Params)
			if err != nil {
				t.Fatal(err)
			}
			if again, err := families.Params(r.Arch, values); err != nil || !cmp.Equal(again, p.Params) {
				t.Errorf("%s read from %v: %v, %v", p.Name, values, again, err)
			}
		}
	}
}

// Every weight of both names for a file is one of the graph, and the other way round.
func TestNamesAreComplete(t *testing.T) {
	for _, p := range published() {
		weights, named := p.Params.Build(arch.Options{}).Weights(), p.Params.Names().Diffusers
		for name := range weights {
			if _, ok := named[name]; !ok {
				t.Errorf("%s: diffusers' names have no %s", p.Name, name)
			}
		}
		if len(named) != len(weights) {
			t.Errorf("%s: diffusers' names are of %d weights, the graph has %d", p.Name, len(named), len(weights))
		}
	}
}

func TestRefusals(t *testing.T) {
	turbo, lumina := published()[0].Params, published()[2].Params
	add := func(name string) func(map[string]arch.Tensor) {
		return func(m map[string]arch.Tensor) {
			m[name] = arch.Tensor{Shape: tensor.Shape{8}, DType: tensor.BF16}
		}
	}
	for want, tc := range map[string]struct {
		of     arch.Params
		kind   error
		damage func(map[string]arch.Tensor)
	}{
		`Z-Image without "x_embedder.weight"`:      {turbo, arch.ErrMalformed, func(m map[string]arch.Tensor) { delete(m, "x_embedder.weight") }},
		`Z-Image without "x_pad_token"`:            {turbo, arch.ErrMalformed, func(m map[string]arch.Tensor) { delete(m, "x_pad_token") }},
		`Lumina 2 without "cap_embedder.1.weight"`: {lumina, arch.ErrMalformed, func(m map[string]arch.Tensor) { delete(m, "cap_embedder.1.weight") }},
		"layers.7 is missing, but there is layers.": {turbo, arch.ErrMalformed, func(m map[string]arch.Tensor) {
			maps.DeleteFunc(m, func(n string, _ arch.Tensor) bool { return strings.HasPrefix(n, "layers.7.") })
		}},
		"tensor layers.3.attention.qkv.weight is [8], must be [3840,2304]": {lumina, arch.ErrMalformed, add("layers.3.attention.qkv.weight")},
		"this is NewBie Image": {lumina, arch.ErrNotSupported, add("clip_text_pooled_proj.0.weight")},
		"this is Z-Image Omni": {turbo, arch.ErrNotSupported, add("siglip_embedder.0.weight")},
	} {
		tensors := own(tc.of)
		tc.damage(tensors)
		if _, err := families.Recognise(tensors, nil); !errors.Is(err, tc.kind) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func TestMingImageIsNotZImage(t *testing.T) {
	for name, tc := range map[string]struct {
		change   func(map[string]arch.Tensor)
		metadata map[string]string
	}{
		"marked by a tensor": {change: func(m map[string]arch.Tensor) {
			m["__ming_image__"] = arch.Tensor{Shape: tensor.Shape{0}, DType: tensor.F32}
		}},
		"marked by metadata": {metadata: map[string]string{"config": `{"transformer":{"image_model":"ming_image"}}`}},
		"without pad tokens": {change: func(m map[string]arch.Tensor) {
			delete(m, "cap_pad_token")
			delete(m, "x_pad_token")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			tensors := own(published()[0].Params)
			if tc.change != nil {
				tc.change(tensors)
			}
			_, err := families.Recognise(tensors, tc.metadata)
			if !errors.Is(err, arch.ErrNotSupported) || !strings.Contains(err.Error(), "this is Ming-Image") {
				t.Errorf("got %v, want a refusal that names Ming-Image", err)
			}
		})
	}
}
