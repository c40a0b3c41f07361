// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
)

// Replacement is a node class that took the place of one that is gone, as
// GET /node_replacements lists it.
type Replacement struct {
	Class string `json:"new_node_id"`
	// Inputs says where each of the new class comes from; nil: they have the old names.
	Inputs []ReplacedInput `json:"input_mapping"`
	// Outputs that have another place; those not named keep theirs.
	Outputs []ReplacedOutput `json:"output_mapping"`
}

// ReplacedInput is an input of the new class: the old node's of another name, or a
// value.
type ReplacedInput struct {
	Name  string          `json:"new_id"`
	From  string          `json:"old_id"`
	Value json.RawMessage `json:"set_value"`
}

// ReplacedOutput is an output's old and new place.
type ReplacedOutput struct {
	From int `json:"old_idx"`
	To   int `json:"new_idx"`
}

// replaced is the graph with the classes that are gone replaced, or nil where
// there is none of them.
func (v *Validator) replaced(graph *jsonvalue.Object) *jsonvalue.Object {
	known := v.replacements()
	if len(known) == 0 {
		return nil
	}
	out, moved := &jsonvalue.Object{}, map[string][]ReplacedOutput{}
	changed := false
	for _, m := range graph.Members() {
		n, err := jsonvalue.ReadObject(m.Value)
		if err != nil {
			out.Set(m.Name, m.Value)
			continue
		}
		name, _ := jsonvalue.AsText(jsonvalue.Get(n, "class_type"))
		by, ok := known[name]
		if c, err := v.class(name); !ok || c != nil || err != nil {
			out.Set(m.Name, m.Value)
			continue
		}
		n.Set("class_type", jsonvalue.Text(by.Class))
		if inputs, err := jsonvalue.ReadObject(jsonvalue.Get(n, "inputs")); err == nil {
			n.Set("inputs", by.inputs(inputs).JSON())
		}
		moved[m.Name], changed = by.Outputs, true
		out.Set(m.Name, n.JSON())
	}
	if !changed {
		return nil
	}
	for i, m := range out.Members() {
		if n, err := jsonvalue.ReadObject(m.Value); err == nil && relink(n, moved) {
			out.Members()[i].Value = n.JSON()
		}
	}
	return out
}

func (r Replacement) inputs(old *jsonvalue.Object) *jsonvalue.Object {
	if r.Inputs == nil {
		return old
	}
	out := &jsonvalue.Object{}
	for _, in := range r.Inputs {
		if in.Value != nil {
			out.Set(in.Name, in.Value)
		} else if value, ok := old.Get(in.From); ok {
			out.Set(in.Name, value)
		}
	}
	return out
}

// relink changes the links of a node to outputs that have another place now.
func relink(n *jsonvalue.Object, moved map[string][]ReplacedOutput) (changed bool) {
	inputs, err := jsonvalue.ReadObject(jsonvalue.Get(n, "inputs"))
	if err != nil {
		return false
	}
	for i, m := range inputs.Members() {
		parts, err := jsonvalue.Elements(orNull(m.Value))
		if err != nil || len(parts) != 2 {
			continue
		}
		from, _ := jsonvalue.AsText(parts[0])
		for _, o := range moved[from] {
			if string(parts[1]) == string(jsonvalue.Encode(o.From)) && o.From != o.To {
				inputs.Members()[i].Value, changed = jsonvalue.Array(parts[0], jsonvalue.Encode(o.To)), true
				break
			}
		}
	}
	if changed {
		n.Set("inputs", inputs.JSON())
	}
	return changed
}
