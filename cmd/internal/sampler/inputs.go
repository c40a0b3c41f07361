// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Given holds a model's image and video inputs, other than reference latents.
type Given struct {
	Beside *Latent // [1, Model.Beside.Channels, …]; nil for models that take none
	Inputs []Input // of Model.Given
}

// maxGiven bounds such an input: a camera's path over 81 frames of 1280x720 pixels has
// 1.9 GB.
const maxGiven = 4 * tensor.GiB

// ReadGiven reads files that hold the latents which stand beside the noise, one after
// another, and other inputs by their names. What a file may hold besides is a mask, where
// the last latent has one.
func (m Model) ReadGiven(paths []string, width, height, frames int) (g Given, err error) {
	words := map[string]int64{"width": int64(width), "height": int64(height), "text_tokens": 1, "batch": 1}
	if m.Video() {
		words["frames"] = int64(max(1, frames))
	}
	size := m.Latent.Shape(width, height, frames)
	var latents []Latent
	var mask []float32
	for _, path := range paths {
		f, err := safetensors.Open(path)
		if err != nil {
			return g, err
		}
		own, err := m.readNamed(f, words)
		if _, ok := f.Lookup(latentTensor); err == nil && (ok || len(own) == 0) {
			var l Latent
			last := len(latents) == m.latentsBeside()-1
			if l, mask, err = m.readBeside(f, size, last); err == nil {
				latents = append(latents, l)
			}
		}
		if err = errors.Join(err, f.Close()); err != nil {
			return g, fmt.Errorf("input %s: %w", path, err)
		}
		g.Inputs = append(g.Inputs, own...)
	}
	if len(latents) > m.latentsBeside() {
		return g, fmt.Errorf("%d --input files have a latent_tensor, but %s takes %d", len(latents), m.Variant, m.latentsBeside())
	}
	if len(latents) > 0 {
		g.Beside = m.beside(latents, mask, size)
	}
	return g, m.complete(&g, words)
}

// latentsBeside is how many latents stand beside the noise.
func (m Model) latentsBeside() int {
	if m.Concat.Channels == 0 {
		return 0
	}
	return int(max(1, m.Concat.Latents))
}

// beside joins latents and the mask's channels; what is not given is 0.
func (m Model) beside(latents []Latent, mask []float32, size tensor.Shape) *Latent {
	out := &Latent{Shape: size.Clone()}
	out.Shape[1] = m.Concat.Channels
	one := len(latents[0].Values)
	cells := one / int(m.Latent.Channels)
	if behind := int(m.Concat.Channels) - m.latentsBeside()*int(m.Latent.Channels); m.Concat.Mask != nil && mask == nil {
		mask = make([]float32, behind*cells)
	}
	for i := range m.latentsBeside() {
		last := i == m.latentsBeside()-1
		before := m.Concat.LatentMask && !m.Concat.MaskLast
		if last && before {
			out.Values = append(out.Values, mask...)
		}
		if i < len(latents) {
			out.Values = append(out.Values, latents[i].Values...)
		} else {
			out.Values = append(out.Values, make([]float32, one)...)
		}
		if last && !before {
			out.Values = append(out.Values, mask...)
		}
	}
	return out
}

// readNamed reads the inputs that a file has by their names.
func (m Model) readNamed(f *safetensors.File, words map[string]int64) (out []Input, err error) {
	for _, g := range m.VisualInputs {
		t, ok := f.Lookup(g.Name)
		if !ok {
			continue
		}
		if t.Size > maxGiven {
			return nil, fmt.Errorf("tensor %s has %v, and the limit is %v", t.Name, t.Size, maxGiven)
		}
		v, _ := m.input(g.Name)
		want, err := m.givenShape(v, t.Shape, words)
		if err != nil {
			return nil, err
		}
		if !t.Shape.Equal(want) {
			return nil, fmt.Errorf("tensor %s is %v, must be %v for %dx%d pixels", t.Name, t.Shape, want, words["width"], words["height"])
		}
		in := Input{Name: g.Name, Shape: t.Shape}
		if in.Values, _, err = f.Float32s(g.Name); err != nil {
			return nil, err
		}
		m.normalise(v, g, in)
		out = append(out, in)
	}
	return out, nil
}

// givenShape is what an input must be for a request of this size, with as many pictures
// or videos as it has.
func (m Model) givenShape(v graph.Value, s tensor.Shape, words map[string]int64) (tensor.Shape, error) {
	told, err := m.graph.InferRequest(map[string]tensor.Shape{v.Name: s})
	if err != nil {
		return nil, err
	}
	maps.Copy(told, words)
	for _, d := range m.graph.Dims { // which other inputs tell
		if _, ok := told[d.Request]; !ok && d.Derived == nil && d.Min > 0 {
			told[d.Request] = d.Min
		}
	}
	return m.shapeOf(v, told)
}

// normalise maps the latents that an input's channels begin with to the model's space.
func (m Model) normalise(v graph.Value, g arch.VisualInput, in Input) {
	if g.Latents == 0 {
		return
	}
	axis := slices.IndexFunc(v.Shape, func(e graph.Expr) bool { return e.Kind == graph.ExprInt })
	items, rest := int64(1), int64(1)
	for i, n := range in.Shape {
		if i < axis {
			items *= n
		} else if i > axis {
			rest *= n
		}
	}
	for i := range items {
		from := i * in.Shape[axis] * rest
		for range g.Latents {
			m.Latent.FromVAE(1, in.Values[from:from+m.Latent.Channels*rest])
			from += m.Latent.Channels * rest
		}
	}
}

// complete adds defaults for missing inputs. It fails if a required input is missing.
func (m Model) complete(g *Given, words map[string]int64) error {
	shapes := map[string]tensor.Shape{}
	for _, in := range g.Inputs {
		if shapes[in.Name] != nil {
			return fmt.Errorf("two files with a tensor %s", in.Name)
		}
		shapes[in.Name] = in.Shape
	}
	for _, given := range m.VisualInputs {
		v, _ := m.input(given.Name)
		if shapes[given.Name] != nil {
			continue
		}
		told, err := m.graph.InferRequest(shapes)
		if err != nil {
			return err
		}
		maps.Copy(told, words)
		want, err := m.shapeOf(v, told)
		switch {
		case err != nil || !slices.Contains(want, 0) && given.Default == 0:
			return fmt.Errorf("%s takes %s; give --input FILE with a tensor of that name", m.Variant, given.Name)
		case slices.Contains(want, 0):
			continue
		}
		n, err := want.Elements()
		if err != nil {
			return err
		}
		g.Inputs = append(g.Inputs, Input{given.Name, want, slices.Repeat([]float32{given.Default}, int(n))})
	}
	return nil
}

// words returns the workload dimensions that follow from the inputs.
func (g Given) words(m Model) map[string]int64 {
	shapes := map[string]tensor.Shape{}
	for _, in := range g.Inputs {
		shapes[in.Name] = in.Shape
	}
	words, err := m.graph.InferRequest(shapes)
	if err != nil {
		return nil // they were read by the same graph
	}
	return words
}

// Gives reports whether a workload dimension comes only from image and video inputs.
func (r Request) Gives(word string) bool {
	switch word {
	case "width", "height", "frames", "batch":
		return false
	}
	return r.Given.words(r.Model)[word] > 0
}
