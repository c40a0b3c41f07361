// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Model is what sampling needs to know of a deployment's model.
type Model struct {
	Name    string
	Variant string
	Demo    bool // its text is the demo's words and its latents are the demo's pictures
	arch.Traits
	graph *graph.Model
}

// ModelOf is the model with these hyper-parameters.
func ModelOf(p arch.Params) Model {
	return Model{Traits: p.Traits(), graph: p.Build(arch.Options{})}
}

// NewModel reads a model's record. Architectures that this build does not know
// are an error.
func NewModel(r *pb.ModelRecord) (Model, error) {
	if r.GetArchitecture() == families.TAEHV {
		return Model{}, fmt.Errorf("%s is a TAEHV decoder, not a diffusion model: pass it to distorch stream as --decoder", r.GetName())
	}
	h := r.GetHyperParameters()
	p, err := families.Params(r.GetArchitecture(), h)
	if err != nil {
		return Model{}, fmt.Errorf("model %s: %w", r.GetName(), err)
	}
	m := ModelOf(p)
	m.Name, m.Variant = r.Name, r.Variant
	width := strconv.Itoa(demo.Width)
	m.Demo = h["context"] == width && h["vector"] == width
	return m, nil
}

// Video reports whether the model generates videos.
func (m Model) Video() bool {
	return slices.ContainsFunc(m.graph.Dims, func(d graph.Dim) bool { return d.Request == "frames" })
}

// Choice reports whether a workload dimension selects a mode rather than a size that a
// deployment must reserve memory for.
func (m Model) Choice(word string) bool {
	return slices.ContainsFunc(m.graph.Dims, func(d graph.Dim) bool { return d.Request == word && d.Choice })
}

// side is what sides of pictures must be multiples of, in pixels, where that is more
// than a latent's cell.
func (m Model) side() int64 {
	i := slices.IndexFunc(m.graph.Dims, func(d graph.Dim) bool { return d.Request == "height" })
	return m.graph.Dims[i].Unit
}

// acceptsSides reports whether the model accepts a latent of this height and width.
func (m Model) acceptsSides(s tensor.Shape) bool {
	h, w := Sides(s)
	return h*m.Latent.Pixels%m.side() == 0 && w*m.Latent.Pixels%m.side() == 0
}

// input is the graph's input of that name.
func (m Model) input(name string) (graph.Value, bool) {
	for _, v := range m.graph.Inputs {
		if v.Name == name {
			return v, true
		}
	}
	return graph.Value{}, false
}

// shapeOf is the shape of an input for a request in the words of a workload.
func (m Model) shapeOf(in graph.Value, words map[string]int64) (tensor.Shape, error) {
	free, err := m.graph.Request(words)
	if err != nil {
		return nil, err
	}
	dims, err := m.graph.Resolve(free)
	if err != nil {
		return nil, err
	}
	s := make(tensor.Shape, len(in.Shape))
	for i, e := range in.Shape {
		if s[i], err = e.Eval(dims); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// Fits reports whether a request takes no more memory than a workload, as a portrait and its
// reference do for a landscape and its own.
func (m Model) Fits(workload, request map[string]int64) bool {
	bounds, boundsErr := m.graph.Request(workload)
	dims, err := m.graph.RequestRun(request)
	if boundsErr != nil || err != nil {
		return false
	}
	p, err := graph.Specialise(m.graph, bounds, tensor.F32)
	if err == nil {
		_, err = p.Within(dims)
	}
	return err == nil
}
