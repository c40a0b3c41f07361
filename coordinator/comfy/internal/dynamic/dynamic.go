// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package dynamic expands ComfyUI's dynamic inputs. Such an input stands for further inputs, whose names
// and types depend on the node's values. They appear in a prompt as INPUT.PART, such as loras.0.lora_name.
//
// Only coordinator/comfy/pool and coordinator/comfy/internal/validate import it. It does no I/O.
package dynamic

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
)

// The types of dynamic inputs in /api/object_info.
const (
	Autogrow = "COMFY_AUTOGROW_V3"     // repeats one input under several names
	Combo    = "COMFY_DYNAMICCOMBO_V3" // a menu whose entries each have their own inputs
	Slot     = "COMFY_DYNAMICSLOT_V3"  // has further inputs if it is connected
	Group    = "COMFY_DYNAMICGROUP_V3" // repeats a row of inputs, as INPUT.ROW.FIELD
)

const (
	maxDepth       = 16  // of dynamic inputs within each other; deeper ones are not expanded
	maxNames       = 100 // of an Autogrow, as in ComfyUI
	defaultMaxRows = 20  // of a Group, as in ComfyUI
)

// Input is one input of a node class. T is the caller's form of its spec.
type Input[T any] struct {
	Name       string
	IsRequired bool
	Spec       T

	kind     string      // one of the constants, or "" for an ordinary input
	parts    Inputs[T]   // of a Slot, the row of a Group, or the template of an Autogrow
	options  []option[T] // of a Combo
	names    []string    // of an Autogrow
	min, max int         // number of names or rows
}

// option is an entry of a Combo.
type option[T any] struct {
	key   jsontext.Value
	parts Inputs[T]
}

// Inputs are the inputs of a class or of a dynamic input, the required ones first.
type Inputs[T any] []Input[T]

// Reader converts an input's spec, which is [TYPE, OPTIONS].
type Reader[T any] func(name string, spec jsontext.Value) (T, error)

// Parse reads an object with the members required and optional, such as a class's input. A dynamic input whose parts
// are malformed counts as an ordinary one.
func Parse[T any](groups jsontext.Value, read Reader[T]) (Inputs[T], error) {
	return parse(groups, read, maxDepth)
}

func parse[T any](groups jsontext.Value, read Reader[T], depth int) (inputs Inputs[T], err error) {
	all, err := jsonvalue.ReadObject(groups)
	if err != nil {
		return nil, fmt.Errorf("input: %w", err)
	}
	for _, group := range []string{"required", "optional"} {
		members, ok := all.Get(group)
		if !ok || members.Kind() == 'n' {
			continue
		}
		named, err := jsonvalue.ReadObject(members)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", group, err)
		}
		for _, m := range named.Members() {
			in := Input[T]{Name: m.Name, IsRequired: group == "required"}
			if in.Spec, err = read(m.Name, m.Value); err != nil {
				return nil, fmt.Errorf("input %s: %w", m.Name, err)
			}
			if withParts := in; depth > 0 && withParts.parseParts(m.Value, read, depth-1) == nil {
				in = withParts
			}
			inputs = append(inputs, in)
		}
	}
	return inputs, nil
}

// parseParts reads the inputs that a dynamic input stands for. It leaves any other input unchanged.
func (in *Input[T]) parseParts(spec jsontext.Value, read Reader[T], depth int) (err error) {
	kind, settings := readSpec(spec)
	switch kind {
	case Combo:
		entries, _ := jsonvalue.Elements(jsonvalue.Get(settings, "options"))
		for _, entry := range entries {
			o, _ := jsonvalue.ReadObject(entry)
			parts, err := parse(jsonvalue.Get(o, "inputs"), read, depth)
			if err != nil {
				return err
			}
			in.options = append(in.options, option[T]{jsonvalue.Get(o, "key"), parts})
		}
	case Slot:
		in.parts, err = parse(jsonvalue.Get(settings, "inputs"), read, depth)
	case Group:
		in.min, in.max = readCount(settings, "min", 0), readCount(settings, "max", defaultMaxRows)
		in.parts, err = parse(jsonvalue.Get(settings, "template"), read, 0)
	case Autogrow:
		template, _ := jsonvalue.ReadObject(jsonvalue.Get(settings, "template"))
		in.min, in.names = readCount(template, "min", 0), readNames(template)
		in.parts, err = parse(jsonvalue.Get(template, "input"), read, 0)
	default:
		return nil
	}
	in.kind = kind
	return err
}

// readSpec returns the type and the options of a dynamic input, or "" and nil.
func readSpec(spec jsontext.Value) (kind string, settings *jsonvalue.Object) {
	if !bytes.Contains(spec, []byte(`"COMFY_`)) { // A menu may have thousands of entries.
		return "", nil
	}
	parts, _ := jsonvalue.Elements(spec)
	if len(parts) < 2 {
		return "", nil
	}
	if kind, _ = jsonvalue.AsText(parts[0]); kind != Autogrow && kind != Combo && kind != Slot && kind != Group {
		return "", nil
	}
	settings, _ = jsonvalue.ReadObject(parts[1])
	return kind, settings
}

func readCount(settings *jsonvalue.Object, name string, fallback int) int {
	n, err := strconv.Atoi(string(jsonvalue.Get(settings, name)))
	if err != nil {
		return fallback
	}
	return n
}

// readNames returns an Autogrow's names, which are a list, or a prefix with a number.
func readNames(template *jsonvalue.Object) (names []string) {
	if listed, err := jsonvalue.Elements(jsonvalue.Get(template, "names")); err == nil {
		for _, item := range listed[:min(len(listed), maxNames)] {
			name, _ := jsonvalue.AsText(item)
			names = append(names, name)
		}
		return names
	}
	for i := range min(readCount(template, "max", 0), maxNames) {
		names = append(names, template.Text("prefix")+strconv.Itoa(i))
	}
	return names
}

// IsDynamic reports whether the input stands for parts that Expand knows.
func (in Input[T]) IsDynamic() bool { return in.kind != "" }

// HasDynamic reports whether the result of Expand depends on the node's values.
func (inputs Inputs[T]) HasDynamic() bool {
	return slices.ContainsFunc(inputs, Input[T].IsDynamic)
}

// Walk visits every input at every depth, including those of all entries of a Combo. The path identifies an
// input within its class, and is not its name in a prompt.
func (inputs Inputs[T]) Walk(visit func(path string, in Input[T])) { inputs.walk("", visit) }

func (inputs Inputs[T]) walk(prefix string, visit func(string, Input[T])) {
	for _, in := range inputs {
		visit(prefix+in.Name, in)
		if in.kind == Autogrow && len(in.parts) > 0 {
			for _, name := range in.names {
				visit(prefix+in.Name+"."+name, in.parts[0])
			}
			continue
		}
		in.parts.walk(prefix+in.Name+".", visit)
		for _, o := range in.options {
			o.parts.walk(prefix+in.Name+"="+string(o.key)+".", visit)
		}
	}
}

// Error reports values that do not fit a Group. ComfyUI calls it invalid_dynamic_input.
type Error struct{ Input, Message string }

func (e *Error) Error() string { return e.Message }

// Expand returns the inputs that a node with these values has, under their names in the prompt. An Autogrow or a
// Group is replaced by its parts. A Combo or a Slot is listed only if the node's value selects something.
// After an error, the result lacks the rows of the Group at fault.
func Expand[T any](inputs Inputs[T], values *jsonvalue.Object) (Inputs[T], *Error) {
	if !inputs.HasDynamic() {
		return inputs, nil
	}
	e := expansion[T]{values: values}
	e.add("", inputs)
	return e.inputs, e.err
}

// expansion is the state of one call of Expand.
type expansion[T any] struct {
	values *jsonvalue.Object // of the node
	inputs Inputs[T]
	err    *Error // the first one
}

func (e *expansion[T]) add(prefix string, inputs Inputs[T]) {
	for _, in := range inputs {
		in.Name = prefix + in.Name
		switch value := jsonvalue.Get(e.values, in.Name); in.kind {
		case Combo:
			if i := slices.IndexFunc(in.options, func(o option[T]) bool { return isSameKey(o.key, value) }); i >= 0 {
				e.inputs = append(e.inputs, in)
				e.add(in.Name+".", in.options[i].parts)
			}
		case Slot:
			if value != nil {
				e.inputs = append(e.inputs, in)
				e.add(in.Name+".", in.parts)
			}
		case Autogrow:
			e.addNames(in)
		case Group:
			rows, err := findRows(in, e.values.Names())
			e.err = cmp.Or(e.err, err)
			for _, row := range rows {
				e.add(in.Name+"."+strconv.Itoa(row)+".", in.parts)
			}
		default:
			e.inputs = append(e.inputs, in)
		}
	}
}

// addNames adds an Autogrow's template under each name that is set or required. The first min names are required
// if the template is.
func (e *expansion[T]) addNames(in Input[T]) {
	if len(in.parts) == 0 {
		return
	}
	for i, name := range in.names {
		part := in.parts[0]
		part.Name, part.IsRequired = in.Name+"."+name, part.IsRequired && i < in.min
		if part.IsRequired || jsonvalue.Get(e.values, part.Name) != nil {
			e.inputs = append(e.inputs, part)
		}
	}
}

func isSameKey(key, value jsontext.Value) bool {
	a, isText := jsonvalue.AsText(key)
	if b, ok := jsonvalue.AsText(value); isText && ok {
		return a == b
	}
	return value != nil && string(key) == string(value)
}

// findRows returns the sorted indexes of the rows of a Group for which a node has values.
func findRows[T any](group Input[T], names []string) (rows []int, _ *Error) {
	for _, name := range names {
		rest, ok := strings.CutPrefix(name, group.Name+".")
		if !ok {
			continue
		}
		index, field, _ := strings.Cut(rest, ".")
		isNumber := index == "0" || index != "" && index[0] != '0' && strings.Trim(index, "0123456789") == ""
		if !isNumber || !slices.ContainsFunc(group.parts, func(in Input[T]) bool { return in.Name == field }) {
			return nil, &Error{name, fmt.Sprintf("Invalid DynamicGroup input key '%s'; expected '%s.<index>.<template field>'.", name, group.Name)}
		}
		row, err := strconv.Atoi(index)
		if err != nil || row >= group.max {
			return nil, &Error{name, fmt.Sprintf("DynamicGroup input '%s' exceeds the index limit of %d (max=%d).", name, group.max-1, group.max)}
		}
		rows = append(rows, row)
	}
	slices.Sort(rows)
	if rows = slices.Compact(rows); len(rows) < group.min {
		return nil, &Error{group.Name, fmt.Sprintf("DynamicGroup input '%s' received %d rows; expected between %d and %d.", group.Name, len(rows), group.min, group.max)}
	}
	return rows, nil
}
