// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func TestDropIgnoredReferences(t *testing.T) {
	for _, tc := range []struct{ model, method, warning string }{
		{"krea2-turbo", "", "add --reference-method index"},
		{"krea2-turbo", "index", ""},
		{"chroma", "index", "ignores --reference, as"},
		{"qwen-image", "", ""},
	} {
		r := Request{Model: published(t, tc.model), RefMethod: tc.method, References: []Latent{{}}}
		got := r.DropIgnoredReferences()
		if dropped := tc.warning != ""; !strings.Contains(got, tc.warning) || (got != "") != dropped || (r.References == nil) != dropped {
			t.Errorf("%s with method %q: %d references are left, warning %q", tc.model, tc.method, len(r.References), got)
		}
	}
}

func TestConditioningFileWithConnectedText(t *testing.T) {
	const rows, width = 3, 7680
	for _, name := range []string{"context", arch.ConnectedText} {
		path := filepath.Join(t.TempDir(), "text.safetensors")
		text := safetensors.FromFloat32s(name, tensor.Shape{1, rows, width}, make([]float32, rows*width))
		if err := safetensors.WriteFile(path, []safetensors.Data{text}, nil); err != nil {
			t.Fatal(err)
		}
		r := Request{Model: published(t, "ltx-2"), Width: 64, Height: 64, CFG: 1}
		var err error
		if r.Text, _, err = r.Model.Conditioning(path); err != nil {
			t.Fatal(err)
		}
		if err := r.Model.CheckText(r.Text); err != nil {
			t.Error(err)
		}
		if words := r.Dims(); r.Text.Inputs[0].Name != arch.ConnectedText || words["connected_tokens"] != rows || words["text_tokens"] != 0 {
			t.Errorf("%s is read as %s with %v", name, r.Text.Inputs[0].Name, words)
		}
	}
}
