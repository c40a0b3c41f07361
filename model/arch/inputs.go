// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// This file applies a family's rules for its inputs. The rules are data in Traits, and
// they follow ComfyUI's class of the model. verify, distorch run and the HTTPS endpoint
// call these functions. The node pack reads the same data from GET /v1/models/MODEL.

const (
	// ConnectedText is the input that takes text which has already passed the model's text
	// connectors, in place of context. Only models with connectors have it.
	ConnectedText = "connected_context"
	// ReferenceLatents is ComfyUI's name for all of the inputs ref.K, as Traits.IgnoredInputs lists it.
	ReferenceLatents = "ref_latents"

	textInput   = "context"
	pooledInput = "y"
)

// Method returns the value of the request word ref_method for one of ComfyUI's method
// names. An empty name selects the model's default.
func (r References) Method(name string) (int64, error) {
	if name == "" {
		return 0, nil
	}
	i := slices.Index(r.Methods, name)
	if i < 0 && !slices.Contains(r.Unsupported, name) {
		i = slices.Index(r.Methods, r.Fallback)
	}
	if i < 0 {
		return 0, fmt.Errorf("reference method %s is not supported for this model; use one of %s", Quote(name), strings.Join(r.Methods, ", "))
	}
	return int64(i), nil
}

// IgnoresReferences reports whether the model computes as if a request had no reference
// latents. hasMethod is whether the request names a reference method.
func (t Traits) IgnoresReferences(hasMethod bool) bool {
	return slices.Contains(t.IgnoredInputs, ReferenceLatents) || t.References.NeedsMethod && !hasMethod
}

// IgnoresInput reports whether ComfyUI's class of the model accepts an input and makes no
// use of it. g is the model's graph.
func (t Traits) IgnoresInput(g *graph.Model, name string) bool {
	switch name {
	case "guidance": // ComfyUI also passes it to models without a guidance embedding
		_, takes := findInput(g, name)
		return !takes
	case "attention_mask":
		if t.Unpadded { // the client must remove the padding that it marks
			return false
		}
	}
	return slices.Contains(t.IgnoredInputs, name)
}

// AdaptInputs returns a request's inputs as the graph g takes them. It drops the inputs
// that the model ignores, renames connected text, and crops the pooled text vector. Inputs
// have the graph's names. Their Values may be nil if only shapes are needed. Inputs that
// the model does not know are kept, so that the caller reports them. given is not changed.
func (t Traits) AdaptInputs(g *graph.Model, given map[string]Input, hasMethod bool) (map[string]Input, error) {
	out := map[string]Input{}
	for name, in := range given {
		isReference := strings.HasPrefix(name, "ref.")
		if !t.IgnoresInput(g, name) && !(isReference && t.IgnoresReferences(hasMethod)) {
			out[name] = in
		}
	}
	if err := t.selectText(g, out); err != nil {
		return nil, err
	}
	if t.AnyPooled {
		cropPooled(g, out)
	}
	return out, nil
}

// selectText checks that a model with connectors gets exactly one text. A context that can
// only be the connectors' output, by its width, becomes ConnectedText.
func (t Traits) selectText(g *graph.Model, inputs map[string]Input) error {
	if _, takes := findInput(g, ConnectedText); !takes {
		return nil
	}
	text, hasText := inputs[textInput]
	if _, hasConnected := inputs[ConnectedText]; hasText == hasConnected {
		return fmt.Errorf("the model takes exactly one text: give %s as the text encoder returns it, or %s if it has passed the connectors", textInput, ConnectedText)
	}
	if hasText && len(text.Shape) == 3 && text.Shape[2] == t.ConnectedWidth && inputWidth(g, textInput) != t.ConnectedWidth {
		inputs[ConnectedText] = text
		delete(inputs, textInput)
	}
	return nil
}

// cropPooled keeps the first columns of a pooled vector [B,width] that is too wide.
func cropPooled(g *graph.Model, inputs map[string]Input) {
	y, width := inputs[pooledInput], inputWidth(g, pooledInput)
	if width == 0 || len(y.Shape) != 2 || y.Shape[1] <= width {
		return
	}
	cropped := Input{Shape: tensor.Shape{y.Shape[0], width}}
	for row := range slices.Chunk(y.Values, int(y.Shape[1])) {
		cropped.Values = append(cropped.Values, row[:width]...)
	}
	inputs[pooledInput] = cropped
}

func findInput(g *graph.Model, name string) (graph.Value, bool) {
	i := slices.IndexFunc(g.Inputs, func(v graph.Value) bool { return v.Name == name })
	if i < 0 {
		return graph.Value{}, false
	}
	return g.Inputs[i], true
}

// inputWidth returns the last extent of an input, or 0 if the input is missing or the extent varies.
func inputWidth(g *graph.Model, name string) int64 {
	v, ok := findInput(g, name)
	if !ok || len(v.Shape) == 0 {
		return 0
	}
	width, err := v.Shape[len(v.Shape)-1].Eval(nil)
	if err != nil {
		return 0
	}
	return width
}
