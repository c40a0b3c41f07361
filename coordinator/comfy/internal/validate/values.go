// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Load reads a graph that has passed Check, for calls of CheckValue. It returns the ids of the nodes
// that lead to the outputs, or nil if a class of the graph is no longer known.
func (v *Validator) Load(graph *jsonvalue.Object, outputs []string) (map[string]bool, error) {
	if _, refused, err := v.readAll(graph, func(string) bool { return true }); refused != nil || err != nil {
		return nil, err
	}
	used := map[string]bool{}
	v.upstream(outputs, func(n *node) bool { used[n.id] = true; return true })
	return used, nil
}

// CheckValue validates one value of an input. It returns the converted value and its choices.
func (v *Validator) CheckValue(id, name string, value jsontext.Value) (jsontext.Value, []Choice, error) {
	class := v.byID[id].class
	inputs, invalid := class.expand(v.byID[id].inputs.With(name, value))
	i := slices.IndexFunc(inputs, func(in input) bool { return in.name == name })
	switch {
	case invalid != nil:
		return nil, nil, invalid
	case i < 0 && (class.inputs.HasDynamic() || class.custom): // It may depend on another varied value, or only the worker knows it.
		return value, nil, nil
	case i < 0:
		return nil, nil, fmt.Errorf("the class %s has no such input", class.name)
	}
	if inputs[i].kind == "INT" && hasFraction(value) {
		return nil, nil, errors.New("the input takes whole numbers")
	}
	n, out := &node{id: id, class: class, inputs: jsonvalue.Fields(name, value)}, &verdict{valid: true}
	if raised := v.literal(n, &inputs[i], value, out); raised != nil {
		return nil, nil, raised
	}
	if !out.valid {
		return nil, nil, errors.New(plaintext.Truncate(strings.Join(out.text, "; "), 1000, "…"))
	}
	return jsonvalue.Get(n.inputs, name), n.choices, nil
}

func hasFraction(value jsontext.Value) bool {
	parsed, _ := python.Parse(value)
	f, ok := parsed.(float64)
	return ok && f != math.Trunc(f)
}
