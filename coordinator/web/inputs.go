// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const refMethodWord = "ref_method"

// inputRules applies a model's rules for its inputs (arch.Traits.AdaptInputs) to one forward.
type inputRules struct {
	model     string // id
	traits    arch.Traits
	graph     *graph.Model
	hasMethod bool // the forward names a reference method
}

// inputRulesFor returns the rules of a deployment's model for a forward. A model of a
// family that this build does not know has no rules.
func (s *Server) inputRulesFor(ctx context.Context, d endpoint.Deployment, f *forwardRequest) (inputRules, error) {
	_, hasWord := f.dims[refMethodWord]
	if hasWord && f.referenceMethod != "" {
		return inputRules{}, fail(CodeBadRequest, "the forward has both reference_method and %s in dims; give one of them", refMethodWord)
	}
	rules := inputRules{model: d.Plan.GetModel(), graph: d.Graph, hasMethod: hasWord || f.referenceMethod != ""}
	var cached bool
	s.mu.Lock()
	rules.traits, cached = s.traits[rules.model]
	s.mu.Unlock()
	if cached {
		return rules, nil
	}
	all, err := s.cfg.Control.ListModels(ctx, &pb.ListModelsRequest{})
	if err != nil {
		return inputRules{}, err
	}
	for _, m := range all.Models {
		if m.Record.Id != rules.model {
			continue
		}
		if p, err := specs.Params(m.Record); err == nil {
			rules.traits = p.Traits()
		}
		s.mu.Lock()
		if len(s.traits) >= maxKnown {
			clear(s.traits)
		}
		s.traits[rules.model] = rules.traits
		s.mu.Unlock()
	}
	return rules, nil
}

// cacheKey is equal for two forwards if the rules make the same of equal conditioning.
func (r inputRules) cacheKey() string {
	return fmt.Sprintf("%s %t", r.model, r.traits.IgnoresReferences(r.hasMethod))
}

func (r inputRules) adapt(given map[string]arch.Input) (map[string]arch.Input, error) {
	inputs, err := r.traits.AdaptInputs(r.graph, given, r.hasMethod)
	if err != nil {
		return nil, &Error{CodeBadRequest, err.Error(), nil}
	}
	return inputs, nil
}

// adaptShapes returns the shapes that the graph gets for tensors of these shapes.
func (r inputRules) adaptShapes(shapes map[string]tensor.Shape) (map[string]tensor.Shape, error) {
	given := map[string]arch.Input{}
	for name, shape := range shapes {
		given[name] = arch.Input{Shape: shape}
	}
	inputs, err := r.adapt(given)
	out := map[string]tensor.Shape{}
	for name, in := range inputs {
		out[name] = in.Shape
	}
	return out, err
}

// adaptTensors returns the conditioning that the graph gets for these float32 tensors.
func (r inputRules) adaptTensors(tensors []*pb.Tensor) ([]*pb.Tensor, error) {
	given, err := decodeInputs(tensors)
	if err != nil {
		return nil, err
	}
	inputs, err := r.adapt(given)
	return encodeInputs(inputs), err
}

// addMethod sets the word ref_method from the name of a reference method.
func (r inputRules) addMethod(words map[string]int64, name string) error {
	if words[refMethodWord] == 0 { // the default, and graphs with one method do not have the word
		delete(words, refMethodWord)
	}
	if name == "" || r.traits.References.Max == 0 || r.traits.IgnoresReferences(true) {
		return nil
	}
	method, err := r.traits.References.Method(name)
	if err != nil {
		return &Error{CodeBadRequest, err.Error(), nil}
	}
	if method != 0 {
		words[refMethodWord] = method
	}
	return nil
}

// decodeInputs returns float32 tensors by name.
func decodeInputs(tensors []*pb.Tensor) (map[string]arch.Input, error) {
	inputs := map[string]arch.Input{}
	for _, t := range tensors {
		v := make([]float32, len(t.Data)/tensor.F32.Size())
		if err := tensor.ToF32(v, t.Data, tensor.F32); err != nil {
			return nil, fmt.Errorf("tensor %s: %w", t.Name, err)
		}
		inputs[t.Name] = arch.Input{Shape: t.Shape, Values: v}
	}
	return inputs, nil
}

// encodeInputs returns float32 tensors in the order of their names.
func encodeInputs(inputs map[string]arch.Input) (out []*pb.Tensor) {
	for _, name := range arch.SortedKeys(inputs) {
		out = append(out, float32Tensor(name, inputs[name].Shape, inputs[name].Values))
	}
	return out
}
