// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json/jsontext"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/dynamic"
	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// literal validates an input whose value stands in the prompt, and converts it.
func (v *Validator) literal(n *node, in *input, raw jsontext.Value, out *verdict) *python.Exception {
	value, err := python.Parse(raw)
	if err != nil {
		return python.Raise("ValueError", "%s", err.Error())
	}
	if d, ok := value.(*python.Dict); ok {
		if inner, has := d.Values["__value__"]; has {
			value, n.wrapped = inner, true
			raw = python.Encode(inner)
			if _, isText := inner.(string); isText { // it may name a file, which is bound only as a plain text
				n.inputs.Set(in.name, raw)
				n.changed = true
			}
		}
	}
	converted, raised := convert(in, value)
	if raised != nil {
		out.add("invalid_input_type", fmt.Sprintf("Failed to convert an input value to a %s value", in.kind),
			fmt.Sprintf("%s, %s, %s", in.name, python.Str(value), raised.Message),
			jsonvalue.Fields("input_name", in.name, "input_config", in.config, "received_value", raw, "exception_message", raised.Message))
		return nil
	}
	if converted != nil {
		value = converted
		if encoded := python.Encode(value); string(encoded) != string(raw) {
			raw = encoded
			n.inputs.Set(in.name, raw)
			n.changed = true
		}
	}
	if in.file {
		v.file(n, in, value, raw, out)
		return nil
	}
	for _, b := range [2]struct {
		name, kind, words, sign string
		wrong                   int
	}{
		{"min", "value_smaller_than_min", "smaller than min", "<", -1},
		{"max", "value_bigger_than_max", "bigger than max", ">", 1},
	} {
		bound, ok := in.bounds[b.name]
		if !ok || in.judged {
			continue
		}
		order, raised := python.Compare(value, bound, b.sign)
		if raised != nil {
			return raised
		}
		if order == b.wrong {
			out.add(b.kind, fmt.Sprintf("Value %s %s of %s", python.Str(value), b.words, python.Str(bound)), in.name,
				jsonvalue.Fields("input_name", in.name, "input_config", in.config, "received_value", raw))
			return nil
		}
	}
	if key, ok := value.(string); ok && in.kind == dynamic.Combo { // The key is listed, or the input would not be validated.
		n.choices = append(n.choices, Choice{Node: n.id, Class: n.class.name, Input: in.name, Value: key})
	}
	if in.choice {
		v.choose(n, in, value, raw, out)
	}
	return nil
}

// convert is the value as its input's type, or nil where that converts nothing.
func convert(in *input, value any) (any, *python.Exception) {
	switch in.kind {
	case "INT":
		i, raised := python.Int(value)
		if raised != nil {
			return nil, raised
		}
		return i, nil
	case "FLOAT":
		f, raised := python.Float(value)
		if raised != nil {
			return nil, raised
		}
		return f, nil
	case "STRING":
		return python.Str(value), nil
	case "BOOLEAN":
		return python.Bool(value), nil
	}
	return nil, nil
}

// longList is from how many options on an error does not list them.
const longList = 20

func (v *Validator) choose(n *node, in *input, value any, raw jsontext.Value, out *verdict) {
	if other, ok := respelt(in.options, value); ok {
		value, n.changed = other, true
		n.inputs.Set(in.name, python.Encode(other))
	}
	picked := []any{value}
	if l, ok := value.([]any); ok && in.several {
		picked = l
	}
	var unlisted []any
	for _, p := range picked {
		if !contains(in.options, p) {
			unlisted = append(unlisted, p)
		} else if s, ok := p.(string); ok {
			n.choices = append(n.choices, Choice{Node: n.id, Class: n.class.name, Input: in.name, Value: s})
		}
	}
	if folder, ok := value.(string); unlisted != nil && ok && v.hasFolder != nil && v.hasFolder(in.name, folder) {
		return
	}
	if unlisted != nil && !in.judged {
		notListed(in, unlisted, raw, out)
	}
}

// respelt is the option that is the same path with slashes of the other kind: a
// workflow from Windows names flux\dev.safetensors.
func respelt(options []any, value any) (any, bool) {
	s, ok := value.(string)
	if !ok || !strings.ContainsAny(s, `/\`) || contains(options, value) {
		return nil, false
	}
	i := slices.IndexFunc(options, func(o any) bool {
		t, ok := o.(string)
		return ok && slashed(t) == slashed(s)
	})
	if i < 0 {
		return nil, false
	}
	return options[i], true
}

func slashed(path string) string { return strings.ReplaceAll(path, `\`, "/") }

func notListed(in *input, values []any, raw jsontext.Value, out *verdict) {
	shown := make([]string, len(values))
	for i, value := range values {
		shown[i] = python.Repr(value)
	}
	config, options := in.config, python.Repr(in.options)
	if len(in.options) > longList {
		config, options = jsontext.Value("null"), fmt.Sprintf("(list of length %d)", len(in.options))
	}
	out.add("value_not_in_list", "Value not in list", fmt.Sprintf("%s: %s not in %s", in.name, strings.Join(shown, ", "), options),
		jsonvalue.Fields("input_name", in.name, "input_config", config, "received_value", raw))
}

// file validates an input that names a file: of the list, or one that was uploaded
// or made since.
func (v *Validator) file(n *node, in *input, value any, raw jsontext.Value, out *verdict) {
	picked := []any{value}
	if l, ok := value.([]any); ok {
		picked = l
	}
	for _, p := range picked {
		name := python.Str(p)
		if s, ok := p.(string); ok {
			n.choices = append(n.choices, Choice{Node: n.id, Class: n.class.name, Input: in.name, Value: s, File: true})
		}
		if contains(in.options, p) || n.class.custom || v.hasFile(name) {
			continue
		}
		if in.checks == "" {
			notListed(in, []any{p}, raw, out)
			return
		}
		out.add("custom_validation_failed", "Custom validation failed for node",
			fmt.Sprintf("%s - Invalid %s file: %s", in.name, in.checks, name), jsonvalue.Fields("input_name", in.name))
		return
	}
}

func contains(options []any, value any) bool {
	for _, o := range options {
		if python.Equal(o, value) {
			return true
		}
	}
	return false
}

// graph writes the prompt with its values converted: as a worker takes it, and as it
// is shown, which differ in that ComfyUI shows a wrapped value without its wrapper.
func (v *Validator) graph() (graph, shown jsontext.Value) {
	wrapped := false
	graph = append(graph, '{')
	for i, n := range v.nodes {
		if i > 0 {
			graph = append(graph, ',')
		}
		graph = append(jsonvalue.AppendText(graph, n.id), ':')
		wrapped = wrapped || n.wrapped
		if n.changed {
			n.fields.Set("inputs", n.inputs.JSON())
			n.text = n.fields.JSON()
		}
		graph = append(graph, n.text...)
	}
	graph = append(graph, '}')
	if !wrapped {
		return graph, graph
	}
	o := &jsonvalue.Object{}
	for _, n := range v.nodes {
		if n.wrapped {
			inputs := &jsonvalue.Object{}
			for _, m := range n.inputs.Members() {
				inputs.Set(m.Name, unwrap(m.Value))
			}
			n.fields.Set("inputs", inputs.JSON())
			n.text = n.fields.JSON()
		}
		o.Set(n.id, n.text)
	}
	return graph, o.JSON()
}

func unwrap(v jsontext.Value) jsontext.Value {
	if v.Kind() != '{' {
		return v
	}
	o, err := jsonvalue.ReadObject(v)
	if err != nil {
		return v
	}
	if inner, ok := o.Get("__value__"); ok {
		return inner
	}
	return v
}
