// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/dynamic"
)

const maxClasses = 50_000

// class is one node class as a worker describes it in /object_info.
type class struct {
	raw     json.RawMessage
	inputs  map[string]input // required and optional ones
	module  string           // its python_module, such as custom_nodes.rgthree-comfy
	outputs []string         // their types
	secrets []string         // the keys of comfy.Secrets that its hidden inputs receive
	// tree has the inputs with their parts. It is nil unless an input is dynamic.
	tree dynamic.Inputs[input]
	// parts maps the paths of the inputs in tree to whether they are required.
	parts map[string]bool
}

// input describes the values that a node's input accepts. options is nil unless the input is a fixed menu. Menus of
// uploads and remotely filled menus are not fixed.
type input struct {
	options  map[string]bool // keyed by canonicalJSON
	isUpload bool            // names a file that clients upload
	files    []string        // the worker's own files, if isUpload is set

	isRequired bool
}

// textKeyPrefix precedes the text in the canonicalJSON of a string.
const textKeyPrefix = "s"

// canonicalJSON returns a map key for a JSON value. Equal strings have equal keys, however they are escaped.
func canonicalJSON(raw json.RawMessage) string {
	if s, ok := asText(raw); ok {
		return textKeyPrefix + s
	}
	var b bytes.Buffer
	if json.Compact(&b, raw) != nil {
		return ""
	}
	return "j" + b.String()
}

// parseClasses reads the answer of /object_info.
func parseClasses(raw []byte) (map[string]class, error) {
	all, err := parseObject(raw)
	if err != nil {
		return nil, fmt.Errorf("object_info: %w", err)
	}
	if len(all.Members()) > maxClasses {
		return nil, fmt.Errorf("object_info has %d node classes; the limit is %d", len(all.Members()), maxClasses)
	}
	out := make(map[string]class, len(all.Members()))
	for _, m := range all.Members() {
		c := class{raw: m.Value, inputs: map[string]input{}}
		info, ok := asObject(m.Value)
		if !ok {
			continue
		}
		eachInput(info, func(group, name string, spec json.RawMessage) {
			in := parseInput(spec)
			in.isRequired = group == "required"
			c.inputs[name] = in
		})
		c.parseTree(info)
		c.secrets, c.module = declaredSecrets(info), info.Text("python_module")
		types, _ := info.Get("output")
		list, _ := asList(types)
		for _, t := range list {
			kind, _ := asText(t)
			c.outputs = append(c.outputs, kind)
		}
		out[m.Name] = c
	}
	return out, nil
}

// parseTree reads the parts of the class's dynamic inputs.
func (c *class) parseTree(info *object) {
	groups, _ := info.Get("input")
	if !bytes.Contains(groups, []byte(`"COMFY_`)) { // Most classes need no second pass.
		return
	}
	tree, err := dynamic.Parse(groups, func(_ string, spec json.RawMessage) (input, error) { return parseInput(spec), nil })
	if err != nil || !tree.HasDynamic() {
		return
	}
	c.tree, c.parts = tree, map[string]bool{}
	tree.Walk(func(path string, in dynamic.Input[input]) { c.parts[path] = in.IsRequired })
}

// inputsOf returns the inputs that the class has for a node: its own, and the parts that the node's values select.
// The caller must not modify the result.
func (c class) inputsOf(n node) map[string]input {
	if c.tree == nil {
		return c.inputs
	}
	inputs := maps.Clone(c.inputs)
	expanded, _ := dynamic.Expand(c.tree, n.inputs) // Rows that this worker would refuse count as undeclared.
	for _, in := range expanded {
		in.Spec.isRequired = in.IsRequired
		inputs[in.Name] = in.Spec
	}
	return inputs
}

// mapInputs replaces the spec of each input of a node class, including the parts of dynamic inputs, with the result of fn.
func mapInputs(info *object, fn dynamic.Rewriter) *object {
	groups, ok := info.Get("input")
	if !ok {
		return info
	}
	return info.With("input", dynamic.Rewrite(groups, fn))
}

// eachInput visits the required and optional inputs of a node class, without the parts of dynamic ones.
func eachInput(info *object, visit func(group, name string, spec json.RawMessage)) {
	raw, _ := info.Get("input")
	groups, _ := asObject(raw)
	for _, group := range []string{"required", "optional"} {
		raw, _ := groups.Get(group)
		inputs, _ := asObject(raw)
		for _, m := range inputs.Members() {
			visit(group, m.Name, m.Value)
		}
	}
}

// parseInput reads [[choices...], {...}], ["COMBO", {"options": [...]}] or
// [TYPE, {...}].
func parseInput(spec json.RawMessage) input {
	choices, options := choicesOf(spec)
	in := input{}
	for _, m := range options.Members() {
		if strings.HasSuffix(m.Name, "upload") && string(m.Value) == "true" {
			in.isUpload = true
		}
	}
	for _, c := range choices {
		if s, ok := asText(c); ok && in.isUpload {
			in.files = append(in.files, s)
		}
	}
	_, remote := options.Get("remote")
	if choices == nil || in.isUpload || remote {
		return in
	}
	in.options = make(map[string]bool, len(choices))
	for _, c := range choices {
		in.options[choiceKey(c)] = true
	}
	return in
}

// choiceKey returns the canonicalJSON of the value that selects a menu entry. An entry of a dynamic menu is an object
// with that value and its own inputs.
func choiceKey(choice json.RawMessage) string {
	if bytes.HasPrefix(choice, []byte("{")) {
		entry, _ := asObject(choice)
		if key, ok := entry.Get("key"); ok {
			return canonicalJSON(key)
		}
	}
	return canonicalJSON(choice)
}

// choicesOf returns the menu entries and the options of an input's spec. choices is nil if the input is no menu.
func choicesOf(spec json.RawMessage) (choices []json.RawMessage, options *object) {
	l, ok := asList(spec)
	if !ok || len(l) == 0 {
		return nil, nil
	}
	if len(l) > 1 {
		options, _ = asObject(l[1])
	}
	if choices, ok := asList(l[0]); ok {
		return append([]json.RawMessage{}, choices...), options
	}
	if kind, _ := asText(l[0]); kind == "COMBO" || kind == dynamic.Combo {
		raw, _ := options.Get("options")
		if choices, ok := asList(raw); ok {
			return choices, options
		}
	}
	return nil, options
}

// withChoices returns a spec with other menu entries, in the spec's original form.
func withChoices(spec json.RawMessage, choices []json.RawMessage) json.RawMessage {
	l, ok := asList(spec)
	if !ok || len(l) == 0 {
		return spec
	}
	raw, err := json.Marshal(choices)
	if err != nil {
		return spec
	}
	if _, ok := asList(l[0]); ok {
		l[0] = raw
	} else if len(l) > 1 {
		options, _ := asObject(l[1])
		l[1] = options.With("options", raw).JSON()
	}
	out, err := json.Marshal(l)
	if err != nil {
		return spec
	}
	return out
}

// mergeClasses returns the classes of all workers. A class has the description of the first worker that has it, and the menu
// entries of all.
func mergeClasses(workers []map[string]class) map[string]json.RawMessage {
	out := map[string]json.RawMessage{}
	for i, w := range workers {
		for _, name := range slices.Sorted(maps.Keys(w)) {
			if _, done := out[name]; done {
				continue
			}
			out[name] = mergeClass(name, w[name].raw, workers[i+1:])
		}
	}
	return out
}

func mergeClass(name string, raw json.RawMessage, others []map[string]class) json.RawMessage {
	extra := map[string][]json.RawMessage{}
	for _, o := range others {
		c, ok := o[name]
		if !ok || bytes.Equal(c.raw, raw) {
			continue
		}
		info, _ := asObject(c.raw)
		mapInputs(info, func(group, input string, spec json.RawMessage) json.RawMessage {
			choices, _ := choicesOf(spec)
			extra[group+"/"+input] = append(extra[group+"/"+input], choices...)
			return spec
		})
	}
	if len(extra) == 0 {
		return raw
	}
	return withExtraChoices(raw, func(group, input string) []json.RawMessage { return extra[group+"/"+input] })
}

// withExtraChoices returns a class with further entries in its menus.
func withExtraChoices(raw json.RawMessage, more func(group, input string) []json.RawMessage) json.RawMessage {
	info, ok := asObject(raw)
	if !ok {
		return raw
	}
	changed := false
	info = mapInputs(info, func(group, input string, spec json.RawMessage) json.RawMessage {
		choices, _ := choicesOf(spec)
		if choices == nil {
			return spec
		}
		seen := map[string]bool{}
		for _, c := range choices {
			seen[choiceKey(c)] = true
		}
		before := len(choices)
		for _, c := range more(group, input) {
			if k := choiceKey(c); !seen[k] {
				seen[k] = true
				choices = append(choices, c)
			}
		}
		if len(choices) == before {
			return spec
		}
		changed = true
		return withChoices(spec, choices)
	})
	if !changed {
		return raw
	}
	return info.JSON()
}
