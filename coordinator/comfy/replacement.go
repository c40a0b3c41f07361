// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json"

	"github.com/go-json-experiment/json/jsontext"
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
func (v *validation) replaced(graph *object) *object {
	known := v.replacements()
	if len(known) == 0 {
		return nil
	}
	out, moved := &object{}, map[string][]ReplacedOutput{}
	changed := false
	for _, m := range graph.Members() {
		n, err := readObject(m.Value)
		if err != nil {
			out.Set(m.Name, m.Value)
			continue
		}
		name, _ := asText(firstOf(n, "class_type"))
		by, ok := known[name]
		if c, err := v.class(name); !ok || c != nil || err != nil {
			out.Set(m.Name, m.Value)
			continue
		}
		n.Set("class_type", text(by.Class))
		if inputs, err := readObject(firstOf(n, "inputs")); err == nil {
			n.Set("inputs", by.inputs(inputs).JSON())
		}
		moved[m.Name], changed = by.Outputs, true
		out.Set(m.Name, n.JSON())
	}
	if !changed {
		return nil
	}
	for i, m := range out.Members() {
		if n, err := readObject(m.Value); err == nil && relink(n, moved) {
			out.Members()[i].Value = n.JSON()
		}
	}
	return out
}

func (r Replacement) inputs(old *object) *object {
	if r.Inputs == nil {
		return old
	}
	out := &object{}
	for _, in := range r.Inputs {
		if in.Value != nil {
			out.Set(in.Name, jsontext.Value(in.Value))
		} else if value, ok := old.Get(in.From); ok {
			out.Set(in.Name, value)
		}
	}
	return out
}

// relink changes the links of a node to outputs that have another place now.
func relink(n *object, moved map[string][]ReplacedOutput) (changed bool) {
	inputs, err := readObject(firstOf(n, "inputs"))
	if err != nil {
		return false
	}
	for i, m := range inputs.Members() {
		parts, err := elements(orNull(m.Value))
		if err != nil || len(parts) != 2 {
			continue
		}
		from, _ := asText(parts[0])
		for _, o := range moved[from] {
			if string(parts[1]) == string(encode(o.From)) && o.From != o.To {
				inputs.Members()[i].Value, changed = array(parts[0], encode(o.To)), true
				break
			}
		}
	}
	if changed {
		n.Set("inputs", inputs.JSON())
	}
	return changed
}
