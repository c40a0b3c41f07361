// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

func published(t *testing.T, name string) Model {
	t.Helper()
	all := families.Published()
	i := slices.IndexFunc(all, func(p arch.Published) bool { return p.Name == name })
	if i < 0 {
		t.Fatalf("no published model %s", name)
	}
	return ModelOf(all[i].Params)
}

func TestVideo(t *testing.T) {
	r := request(t)
	r.Model, r.Width, r.Height, r.Frames, r.Shift = published(t, "wan2.2-5b"), 64, 32, 9, 5
	e := &endpoint{}
	got, err := Sample(t.Context(), e, r)
	if err != nil {
		t.Fatal(err)
	}
	if want := (tensor.Shape{1, 48, 3, 2, 4}); !got.Shape.Equal(want) || len(got.Latent) != 48*3*2*4 {
		t.Errorf("latent %v of %d values, want %v", got.Shape, len(got.Latent), want)
	}
	if want := []int64{1, 3}; !slices.Equal(e.times, want) {
		t.Errorf("timestep %v, want %v", e.times, want)
	}
	if dims := e.began["d"][0]; !strings.Contains(dims, "frames:9") {
		t.Errorf("the run has dims %s", dims)
	}
	for _, shift := range []float64{0, -1} {
		r.Shift = shift
		if _, err := Sample(t.Context(), e, r); err == nil || !strings.Contains(err.Error(), "was trained with 8") {
			t.Errorf("shift %g: %v", shift, err)
		}
	}
	r.Model, r.Width, r.Height = published(t, "hunyuan-video"), 64, 40
	if _, err := Sample(t.Context(), e, r); err == nil || !strings.Contains(err.Error(), "multiples of 16 pixels, not 64x40") {
		t.Errorf("64x40 pixels: %v", err)
	}
	r = request(t)
	r.Frames = 9
	if _, err := Sample(t.Context(), e, r); err == nil || !strings.Contains(err.Error(), "makes images, not 9 frames") {
		t.Errorf("9 frames of a model of pictures: %v", err)
	}
}

// Image to video models take, before the image's latent, four channels that say
// which frames it gives.
func TestInputOfAVideo(t *testing.T) {
	image := safetensors.FromFloat32s("latent_tensor", tensor.Shape{1, 16, 2, 1, 1}, slices.Repeat([]float32{0.5}, 32))
	mask := safetensors.FromFloat32s("mask", tensor.Shape{1, 1, 2, 1, 1}, []float32{0, 1})
	path := filepath.Join(t.TempDir(), "i.safetensors")
	write := func(tensors ...safetensors.Data) {
		if err := safetensors.WriteFile(path, tensors, nil); err != nil {
			t.Fatal(err)
		}
	}
	m := published(t, "wan2.2-i2v-14b")
	write(image, mask)
	g, err := m.ReadGiven([]string{path}, 8, 8, 5)
	if err != nil || g.Beside == nil {
		t.Fatal(g, err)
	}
	l := g.Beside
	if want := (tensor.Shape{1, 20, 2, 1, 1}); !l.Shape.Equal(want) || len(l.Values) != 40 || !slices.Equal(l.Values[:8], []float32{1, 0, 1, 0, 1, 0, 1, 0}) {
		t.Errorf("input %v %v, want %v", l.Shape, l.Values, want)
	}
	if want := (float32(0.5) - float32(-0.7571)) / float32(2.8184); l.Values[8] != want {
		t.Errorf("the image's first value is %v, want %v", l.Values[8], want)
	}
	if _, err := m.ReadGiven([]string{path}, 8, 8, 9); err == nil || !strings.Contains(err.Error(), "--frames 5") {
		t.Errorf("an image of other frames: %v", err)
	}
	write(image)
	if _, err := m.ReadGiven([]string{path}, 8, 8, 5); err == nil || !strings.Contains(err.Error(), "a tensor mask [1,1,2,1,1]") {
		t.Errorf("no mask: %v", err)
	}
}

// What a model takes of pictures and videos comes in files, each input by its name.
func TestGivenOfAVideo(t *testing.T) {
	dir := t.TempDir()
	write := func(name string, tensors ...safetensors.Data) string {
		path := filepath.Join(dir, name)
		if err := safetensors.WriteFile(path, tensors, nil); err != nil {
			t.Fatal(err)
		}
		return path
	}
	whole := func(name string, v float32, shape ...int64) safetensors.Data {
		n, err := tensor.Shape(shape).Elements()
		if err != nil {
			t.Fatal(err)
		}
		return safetensors.FromFloat32s(name, shape, slices.Repeat([]float32{v}, int(n)))
	}
	first := (float32(0.5) - float32(-0.7571)) / float32(2.8184) // of the first channel, as models have it
	latent := write("latent", whole("latent_tensor", 0.5, 1, 16, 2, 2, 2))
	start := write("start", whole("latent_tensor", 0.5, 1, 16, 2, 2, 2), whole("mask", 0, 1, 1, 2, 2, 2))
	reference := write("reference", whole("reference_latent", 0.5, 1, 16, 2, 2))
	controls := write("controls", whole("vace_context", 0.5, 1, 2, 96, 2, 2, 2))

	fun := published(t, "wan2.2-fun-control-14b")
	g, err := fun.ReadGiven([]string{latent, start, reference}, 16, 16, 5)
	if err != nil {
		t.Fatal(err)
	}
	const one, cells = 16 * 8, 8 // values of a latent, and of a channel
	if v := g.Beside.Values; len(v) != 36*cells || v[0] != first || v[one] != 1 || v[one+4*cells] != first {
		t.Errorf("beside the noise %v: want a latent, four channels of 1, a latent", g.Beside.Shape)
	}
	if len(g.Inputs) != 1 || g.Inputs[0].Name != "reference_latent" || g.Inputs[0].Values[0] != first {
		t.Errorf("inputs %+v", g.Inputs)
	}
	if g, err = fun.ReadGiven([]string{latent}, 16, 16, 5); err != nil || len(g.Inputs) > 0 || slices.Max(g.Beside.Values[one:]) != 0 {
		t.Errorf("a control video alone: %v", err)
	}

	vace := published(t, "wan2.1-vace-14b")
	if g, err = vace.ReadGiven([]string{controls}, 16, 16, 5); err != nil || len(g.Inputs) != 2 {
		t.Fatalf("%+v, %v", g, err)
	}
	video, strength := g.Inputs[0].Values, g.Inputs[1]
	if video[0] != first || video[32*cells] != 0.5 || video[96*cells] != first || !slices.Equal(strength.Values, []float32{1, 1}) {
		t.Errorf("control videos begin with %v, their masks with %v; strengths %v", video[0], video[32*cells], strength.Values)
	}
	r := Request{Model: vace, Width: 16, Height: 16, Frames: 5, Given: g, Text: Text{Inputs: []Input{{Shape: tensor.Shape{1, 3, 8}}}}}
	if d := r.Dims(); d["controls"] != 2 || d["frames"] != 5 {
		t.Errorf("the request has dims %v", d)
	}

	for name, c := range map[string]struct {
		model string
		paths []string
		want  string
	}{
		"nothing":            {"wan2.1-vace-14b", nil, "takes vace_context; give --input FILE"},
		"twice":              {"wan2.1-vace-14b", []string{controls, controls}, "two files with a tensor vace_context"},
		"of other frames":    {"wan2.1-vace-14b", []string{write("long", whole("vace_context", 0, 1, 1, 96, 3, 2, 2))}, "must be [1,1,96,2,2,2] for 16x16 pixels"},
		"odd":                {"wan2.1-vace-14b", []string{write("odd", whole("vace_context", 0, 1, 1, 96, 2, 3, 2))}, "must be a multiple of 16"},
		"three latents":      {"wan2.2-fun-control-14b", []string{latent, start, latent}, "3 --input files have a latent_tensor, but  takes 2"},
		"nothing it can use": {"wan2.1-14b", []string{reference}, "latent_tensor is missing"},
	} {
		if _, err := published(t, c.model).ReadGiven(c.paths, 16, 16, 5); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %s", name, err, c.want)
		}
	}
}
