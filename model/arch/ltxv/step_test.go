// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltxv_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/tensor"
)

func numbers(v []float32, shape ...int64) arch.Input { return arch.Input{Shape: shape, Values: v} }

// A video of two cells in time and two in width: the first frame is given, the last token
// is a guide.
func request() map[string]arch.Input {
	return map[string]arch.Input{
		"x": numbers(make([]float32, 4), 1, 1, 2, 1, 2), "timestep": numbers([]float32{0, 0, 0.5, 0.5}, 1, 4, 1),
		"frame_rate": numbers([]float32{24}, 1), "keyframe_idxs": numbers([]float32{48, 49, 1024, 1056, 2048, 2080}, 1, 3, 1, 2),
	}
}

func TestInputsOfAStep(t *testing.T) {
	got, err := families.StepInputs("ltxv").Make(request())
	if err != nil {
		t.Fatal(err)
	}
	if times, rows := got["times"].Values, got["rows"].Values; times[0] != 0 || times[1] != 0.5 || !slices.Equal(rows, []float32{0, 0, 1, 1}) {
		t.Errorf("times %v, rows %v", times, rows)
	}
	const second = float32(1.0 / 24)
	want := []float32{
		-1, -1, -1, -1,
		-1, -1, 32.0/1024 - 1, -1,
		second/20*2 - 1, -1, -1, 8*second/20*2 - 1,
		48*second/20*2 - 1, 0, 1, 48*second/20*2 - 1,
	}
	if places := got["places"]; !slices.Equal(places.Values, want) || !places.Shape.Equal(tensor.Shape{4, 4}) {
		t.Errorf("places %v %v, want %v", places.Shape, places.Values, want)
	}
}

func TestRefusedInputsOfAStep(t *testing.T) {
	for want, change := range map[string]func(map[string]arch.Input){
		"must have one value for each of 1 samples or for each of their 4 tokens": func(m map[string]arch.Input) { m["timestep"] = numbers([]float32{0, 1}, 1, 2) },
		"frame_rate is [0]":           func(m map[string]arch.Input) { m["frame_rate"] = numbers([]float32{0}, 1) },
		"keyframe_idxs is [1,3]":      func(m map[string]arch.Input) { m["keyframe_idxs"] = numbers([]float32{0, 0, 0}, 1, 3) },
		"values below 0":              func(m map[string]arch.Input) { m["denoise_mask"] = numbers([]float32{-1}, 1) },
		"guides are not weighed here": func(m map[string]arch.Input) { m["guide_attention_entries.0.strength"] = numbers([]float32{0.5}, 1) },
		"tensor x is [4], must be":    func(m map[string]arch.Input) { m["x"] = numbers(make([]float32, 4), 4) },
		"more than 16 different strengths": func(m map[string]arch.Input) {
			m["x"], m["timestep"] = numbers(make([]float32, 17), 1, 1, 1, 1, 17), numbers(nil, 1, 17)
			for i := range 17 {
				m["timestep"] = numbers(append(m["timestep"].Values, float32(i)), 1, 17)
			}
		},
	} {
		given := request()
		change(given)
		if _, err := families.StepInputs("ltxv").Make(given); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}
