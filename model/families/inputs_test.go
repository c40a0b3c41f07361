// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

func publishedParams(t *testing.T, name string) arch.Params {
	t.Helper()
	all := Published()
	i := slices.IndexFunc(all, func(p arch.Published) bool { return p.Name == name })
	if i < 0 {
		t.Fatalf("no published model is called %s", name)
	}
	return all[i].Params
}

// The expected methods are read from the _forward methods of ComfyUI 0.33.0.
func TestReferenceMethodsFollowComfyUI(t *testing.T) {
	const zero, refused = "index_timestep_zero", "refused"
	names := []string{"", "index", "offset", "uxo", zero, "negative_index", "unknown"}
	for model, want := range map[string][]string{
		"flux1-dev":      {"offset", "index", "offset", "uxo", refused, "offset", "offset"},
		"flux2-dev":      {"index", "index", "offset", "uxo", refused, "offset", "offset"},
		"qwen-image":     {"index", "index", "offset", "offset", zero, "negative_index", "offset"},
		"qwen-image-2.1": {"index", "index", "index", "index", "index", "index", "index"},
		"krea2-turbo":    {"index", "index", "offset", "uxo", zero, "index", "index"},
	} {
		references := publishedParams(t, model).Traits().References
		var got []string
		for _, name := range names {
			method := refused
			if i, err := references.Method(name); err == nil {
				method = references.Methods[i]
			}
			got = append(got, method)
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s, for %q (-want +got):\n%s", model, names, diff)
		}
	}
}

func TestAdaptInputs(t *testing.T) {
	type shapes = map[string]tensor.Shape
	text, ref, one := tensor.Shape{1, 7, 4096}, tensor.Shape{1, 16, 8, 8}, tensor.Shape{1}
	raw, connected, either := tensor.Shape{1, 7, 3840}, tensor.Shape{1, 1024, 7680}, tensor.Shape{1, 7, 6144}
	for _, tc := range []struct {
		name, model string
		hasMethod   bool
		given, want shapes // want is nil for an error
	}{
		{"references without a method are ignored", "krea2-turbo", false, shapes{"ref.0": ref}, shapes{}},
		{"references with a method are used", "krea2-turbo", true, shapes{"ref.0": ref}, shapes{"ref.0": ref}},
		{"references need no method", "qwen-image", false, shapes{"ref.0": ref}, shapes{"ref.0": ref}},
		{"references and y are ignored", "chroma", true, shapes{"ref.0": ref, "y": {1, 768}, "guidance": one}, shapes{"guidance": one}},
		{"guidance is ignored", "flux1-schnell", false, shapes{"guidance": one}, shapes{}},
		{"a wide y is cropped", "flux1-dev", false, shapes{"y": {1, 2048}}, shapes{"y": {1, 768}}},
		{"a narrow y is left to the caller", "flux1-dev", false, shapes{"y": {1, 5}}, shapes{"y": {1, 5}}},
		{"image features are ignored", "wan2.2-14b", false, shapes{"context": text, "clip_fea": text}, shapes{"context": text}},
		{"image features are used", "wan2.1-i2v-14b", false, shapes{"clip_fea": text}, shapes{"clip_fea": text}},
		{"a mask is ignored", "qwen-image-2.1", false, shapes{"attention_mask": {1, 7}}, shapes{}},
		{"a padding mask is not dropped", "z-image", false, shapes{"attention_mask": {1, 7}}, shapes{"attention_mask": {1, 7}}},
		{"an unknown input is left to the caller", "flux1-dev", false, shapes{"z": one}, shapes{"z": one}},
		{"the encoder's text", "ltx-2", false, shapes{"context": raw}, shapes{"context": raw}},
		{"text of twice the width is connected", "ltx-2", false, shapes{"context": connected}, shapes{arch.ConnectedText: connected}},
		{"the width tells nothing", "ltx-2.3", false, shapes{"context": either}, shapes{"context": either}},
		{"connected text by name", "ltx-2.3", false, shapes{arch.ConnectedText: either}, shapes{arch.ConnectedText: either}},
		{"no text", "ltx-2", false, shapes{}, nil},
		{"two texts", "ltx-2", false, shapes{"context": raw, arch.ConnectedText: connected}, nil},
	} {
		t.Run(tc.model+": "+tc.name, func(t *testing.T) {
			p, given := publishedParams(t, tc.model), map[string]arch.Input{}
			for name, shape := range tc.given {
				given[name] = arch.Input{Shape: shape}
			}
			inputs, err := p.Traits().AdaptInputs(p.Build(arch.Options{}), given, tc.hasMethod)
			if (err != nil) != (tc.want == nil) {
				t.Fatalf("error: %v", err)
			}
			got := shapes{}
			for name, in := range inputs {
				got[name] = in.Shape
			}
			if diff := cmp.Diff(tc.want, got); err == nil && diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}
