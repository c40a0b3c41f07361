// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/arch/hunyuan"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

var wordsModel = flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 128, Context: 8, Vector: 6, Double: 1, Single: 1, Axes: []int64{8, 12, 12}, Guidance: true}

// InferRequest recovers a request from the shapes of its inputs, except for parameters that no shape determines.
func TestWordsInvertRequest(t *testing.T) {
	m := wordsModel.Build(arch.Options{})
	rapid.Check(t, func(t *rapid.T) {
		cells := func(name string, low int) int64 { return int64(rapid.IntRange(low, 8).Draw(t, name)) * 8 }
		words := map[string]int64{
			"width": cells("width", 2), "height": cells("height", 2), "batch": int64(rapid.IntRange(1, 3).Draw(t, "batch")),
			"text_tokens": int64(rapid.IntRange(1, 20).Draw(t, "tokens")),
		}
		if rapid.Bool().Draw(t, "mask") {
			words["attention_mask"] = 1
		}
		if rapid.Bool().Draw(t, "ref") {
			words["ref0_width"], words["ref0_height"] = cells("ref0_width", 2), cells("ref0_height", 2)
		}
		dims, err := m.Request(words)
		if err != nil {
			t.Fatal(err)
		}
		p, err := graph.Specialise(m, dims, tensor.F32)
		if err != nil {
			t.Fatal(err)
		}
		shapes := map[string]tensor.Shape{}
		for _, in := range p.Inputs {
			if in.Bytes > 0 {
				shapes[in.Name] = in.Shape
			}
		}
		got, err := m.InferRequest(shapes)
		if err != nil {
			t.Fatal(err)
		}
		if d := cmp.Diff(words, got); d != "" {
			t.Error(d)
		}
	})
}

// A dimension that counts patches is inferred from an extent that counts latent cells.
func TestWordsOfMultiples(t *testing.T) {
	m := (hunyuan.Family{}).Smallest().Build(arch.Options{})
	words, err := m.InferRequest(map[string]tensor.Shape{"x": {1, 16, 3, 4, 6}, "guiding_frame_index": {1}, "context_padding": {1, 5, 64}})
	want := map[string]int64{"batch": 1, "frames": 12, "height": 32, "width": 48, "guiding_frame_index": 1, "text_padding": 5}
	if d := cmp.Diff(want, words); err != nil || d != "" {
		t.Errorf("%v, %s", err, d)
	}
	if _, err := m.InferRequest(map[string]tensor.Shape{"x": {1, 16, 3, 5, 6}}); err == nil || !strings.Contains(err.Error(), `tensor "x" implies height 40: must be a multiple of 16`) {
		t.Errorf("5 rows of cells: %v", err)
	}
}

func TestWordsRefuse(t *testing.T) {
	m := wordsModel.Build(arch.Options{})
	for name, c := range map[string]struct {
		shapes map[string]tensor.Shape
		want   string
	}{
		"unknown":  {map[string]tensor.Shape{"clip": {1}}, `tensor "clip" is not an input of this model; it takes [x timestep`},
		"rank":     {map[string]tensor.Shape{"x": {1, 4, 8}}, `tensor "x" has 3 dimensions, want 4`},
		"disagree": {map[string]tensor.Shape{"x": {1, 4, 8, 8}, "y": {2, 6}}, `tensor "x" implies batch 1, but tensor "y" implies 2`},
	} {
		if _, err := m.InferRequest(c.shapes); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %q", name, err, c.want)
		}
	}
}
