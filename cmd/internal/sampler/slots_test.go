// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// References stand where the conditioning file says that the encoder saw them, in each
// text at its own rows.
func TestReferencesInTheText(t *testing.T) {
	path := filepath.Join(t.TempDir(), "text.safetensors")
	write := func(slots ...float32) {
		t.Helper()
		context := func(name string, rows int64) safetensors.Data {
			return safetensors.FromFloat32s(name, tensor.Shape{1, rows, 2}, make([]float32, 2*rows))
		}
		at := safetensors.FromFloat32s("image_slots", tensor.Shape{int64(len(slots))}, slots)
		if err := safetensors.WriteFile(path, []safetensors.Data{context("context", 9), at, context("negative.context", 9)}, nil); err != nil {
			t.Fatal(err)
		}
	}
	r := request(t)
	r.Model, r.Width, r.Height, r.CFG, r.RefMethod = published(t, "qwen-image-2.1"), 64, 32, 3, "index"
	picture := Latent{Shape: tensor.Shape{1, 64, 1, 2}, Values: make([]float32, 128)}
	r.References = []Latent{picture, picture, picture}
	write(2, 9)
	text, negative, err := r.Model.Conditioning(path)
	if err != nil {
		t.Fatal(err)
	}
	r.Text, r.Negative = text, negative
	e := &endpoint{}
	if _, err := Sample(t.Context(), e, r); err != nil {
		t.Fatal(err)
	}
	runs := e.began["d"]
	if len(runs) != 2 || !strings.Contains(runs[0], "ref0_text_behind:7 ref0_width:32") || !strings.Contains(runs[0], "ref1_text_behind:0") || strings.Contains(runs[1], "behind") {
		t.Errorf("began %q", runs)
	}
	for want, slots := range map[string][]float32{
		"reference 0 stands before row 10 of the text: want a whole number from 0 to 9": {10},
		"reference 1 stands before row 3 of the text: want a whole number from 4 to 9":  {4, 3},
		"before row 0.5": {0.5},
	} {
		write(slots...)
		if _, _, err := r.Model.Conditioning(path); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}
