// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// Input is a tensor of a request, in row-major order.
type Input struct {
	Shape  tensor.Shape
	Values []float32
}

// StepInputs describes the inputs that are sent with every sampling step, in addition to x and timestep. It is the
// same for all models of a family, except that some have fewer entries in Names.
type StepInputs struct {
	// Names lists the optional tensors that clients send with every step. They have the names of ComfyUI's
	// conditions and transformer_options, such as denoise_mask and sample_sigmas (the noise levels of the whole
	// run). An element of a list or dictionary follows a dot, so "ref_audio" also covers ref_audio.tokens. Latents
	// that are sampled together are x, x.1 and so on, with timestep, timestep.1 and so on.
	Names []string
	// Inputs converts these tensors, x and timestep to all per-step inputs of the graph. It is nil if the graph
	// takes them unchanged.
	Inputs func(given map[string]Input) (map[string]Input, error)
}

// Takes reports whether the named tensor is listed in Names, or is an x or timestep that Inputs converts.
func (s StepInputs) Takes(name string) bool {
	if s.Inputs != nil && (name == "x" || name == "timestep") {
		return true
	}
	for _, g := range s.Names {
		if name == g || len(name) > len(g) && name[:len(g)] == g && name[len(g)] == '.' {
			return true
		}
	}
	return false
}

// Make checks that each tensor's values match its shape, and applies Inputs if it is set.
func (s StepInputs) Make(given map[string]Input) (map[string]Input, error) {
	for _, name := range SortedKeys(given) {
		in := given[name]
		if n, err := in.Shape.Elements(); err != nil || n != int64(len(in.Values)) {
			return nil, fmt.Errorf("tensor %s has %d values for its shape %v", Quote(name), len(in.Values), in.Shape)
		}
	}
	if s.Inputs == nil {
		return given, nil
	}
	return s.Inputs(given)
}
