// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package dynamic

import (
	"encoding/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
)

// Rewriter returns the new spec of an input. Its place and name together identify the input within its class.
type Rewriter func(place, name string, spec jsontext.Value) jsontext.Value

// Rewrite replaces the spec of every input at every depth. groups is as for Parse. A dynamic input is rewritten
// before its parts. Values that cannot be read stay unchanged.
func Rewrite(groups jsontext.Value, fn Rewriter) jsontext.Value {
	return rewrite(groups, "", fn, maxDepth)
}

func rewrite(groups jsontext.Value, place string, fn Rewriter, depth int) jsontext.Value {
	for _, group := range []string{"required", "optional"} {
		groups = update(groups, group, func(members jsontext.Value) jsontext.Value {
			named, err := jsonvalue.ReadObject(members)
			if err != nil {
				return members
			}
			for _, m := range named.Members() {
				spec := fn(place+group, m.Name, m.Value)
				if depth > 0 {
					spec = rewriteParts(spec, place+group+"/"+m.Name+"/", fn, depth-1)
				}
				named.Set(m.Name, spec)
			}
			return named.JSON()
		})
	}
	return groups
}

func rewriteParts(spec jsontext.Value, place string, fn Rewriter, depth int) jsontext.Value {
	kind, settings := readSpec(spec)
	if settings == nil {
		return spec
	}
	below := func(groups jsontext.Value) jsontext.Value { return rewrite(groups, place, fn, depth) }
	parts, _ := jsonvalue.Elements(spec)
	switch kind {
	case Slot:
		parts[1] = update(parts[1], "inputs", below)
	case Group:
		parts[1] = update(parts[1], "template", below)
	case Autogrow:
		parts[1] = update(parts[1], "template", func(template jsontext.Value) jsontext.Value { return update(template, "input", below) })
	case Combo:
		entries, err := jsonvalue.Elements(jsonvalue.Get(settings, "options"))
		if err != nil {
			return spec
		}
		for i, entry := range entries {
			o, _ := jsonvalue.ReadObject(entry)
			entries[i] = update(entry, "inputs", func(groups jsontext.Value) jsontext.Value {
				return rewrite(groups, place+string(jsonvalue.Get(o, "key"))+"/", fn, depth)
			})
		}
		parts[1] = settings.With("options", jsonvalue.Array(entries...)).JSON()
	}
	return jsonvalue.Array(parts...)
}

// update returns an object with one member changed, if it has that member.
func update(object jsontext.Value, name string, change func(jsontext.Value) jsontext.Value) jsontext.Value {
	o, _ := jsonvalue.ReadObject(object)
	value, ok := o.Get(name)
	if !ok {
		return object
	}
	return o.With(name, change(value)).JSON()
}
