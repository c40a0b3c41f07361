// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// Workers know no owners, and their file systems accept spellings of a name that the farm takes for other
// names. The pool therefore protects the places on a worker that hold clients' files, instead of single names:
//
//   - An owned input is always relocated (see inputs.go), so no spelling of its name finds it on the worker.
//   - Menus omit relocated inputs.
//   - An owner's prompt reaches relocated inputs, the output folder and the temp folder only through a binding.
//
// A name that a node computes is not checked.

// denyWorkerCopies returns a binding without content for each unbound input of an owner's prompt that names a
// place with other clients' files.
func denyWorkerCopies(pr *comfy.Prompt, g graph, bound []comfy.Binding) (denied []comfy.Binding) {
	if pr.Owner == "" {
		return nil
	}
	type inputID struct{ node, name string }
	boundMembers, isFile := map[inputID][]string{}, map[inputID]bool{}
	for _, b := range bound {
		in := inputID{b.Node, b.Input}
		boundMembers[in] = append(boundMembers[in], b.Member)
	}
	for _, c := range pr.Choices {
		isFile[inputID{c.Node, c.Input}] = c.File
	}
	isUsed := g.upstream(pr.Outputs)
	for _, id := range g.ids {
		if len(pr.Outputs) > 0 && !isUsed[id] {
			continue
		}
		for _, m := range g.nodes[id].inputs.Members() {
			in := inputID{id, m.Name}
			o, isObject := asObject(m.Value)
			if !isObject && boundMembers[in] != nil || !isFile[in] && !mayNameFile(m.Name, "any.png") {
				continue
			}
			if isObject {
				m.Value = o.Without(boundMembers[in]...).JSON()
			}
			if name, ok := findString(m.Value, namesWorkerCopy); ok {
				denied = append(denied, comfy.Binding{Node: id, Input: m.Name, Files: []comfy.StoredFile{{File: file{Name: name}}}})
			}
		}
	}
	return denied
}

// namesWorkerCopy reports whether a worker could resolve a name to a result, or to a file that the farm has sent.
func namesWorkerCopy(name string) bool {
	return strings.HasSuffix(name, "["+kindOutput+"]") || strings.HasSuffix(name, "["+kindTemp+"]") ||
		containsAny(strings.ToLower(name), relocatedFolder, valuesFolder)
}

// findString returns the first matching string at any depth of a JSON value.
func findString(value json.RawMessage, matches func(string) bool) (string, bool) {
	d := jsontext.NewDecoder(bytes.NewReader(value), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for {
		token, err := d.ReadToken()
		if err != nil {
			return "", false
		}
		if token.Kind() == '"' && matches(token.String()) {
			return token.String(), true
		}
	}
}

// hideWorkerCopies removes relocated inputs and the values of split prompts from the menus of classes.
func hideWorkerCopies(classes map[string]json.RawMessage) {
	namesCopy := func(raw json.RawMessage) bool {
		return bytes.Contains(raw, []byte(relocatedFolder)) || bytes.Contains(raw, []byte(valuesFolder))
	}
	isCopy := func(choice json.RawMessage) bool { return choice[0] == '"' && namesCopy(choice) }
	for name, raw := range classes {
		if !namesCopy(raw) {
			continue
		}
		info, _ := asObject(raw)
		classes[name] = mapInputs(info, func(_, _ string, spec json.RawMessage) json.RawMessage {
			if choices, _ := choicesOf(spec); slices.ContainsFunc(choices, isCopy) {
				return withChoices(spec, slices.DeleteFunc(choices, isCopy))
			}
			return spec
		}).JSON()
	}
}
