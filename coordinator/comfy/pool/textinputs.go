// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"iter"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// textInput is a text in a node's inputs that could be the name of a file or folder.
type textInput struct {
	node, input string
	member      string // if the input is an object, such as the image of Load3D
	value       string
	// isChoice is true if the class has a menu for the input, and isFileChoice if clients can upload into that menu.
	isChoice, isFileChoice bool
}

// name returns INPUT or INPUT.MEMBER.
func (in textInput) name() string { return strings.TrimSuffix(in.input+"."+in.member, ".") }

// textInputs returns the texts of the nodes that lead to pr.Outputs, or of all nodes if there are no outputs.
func (g graph) textInputs(pr *comfy.Prompt) iter.Seq[textInput] {
	return func(yield func(textInput) bool) {
		isUsed := g.upstream(pr.Outputs)
		for _, id := range g.ids {
			if len(pr.Outputs) > 0 && !isUsed[id] {
				continue
			}
			for _, m := range g.nodes[id].inputs.Members() {
				texts := []member{field("", m.Value)}
				if len(m.Value) > 0 && m.Value[0] == '{' {
					o, _ := asObject(m.Value)
					texts = o.Members()
				}
				for _, text := range texts {
					in := textInput{node: id, input: m.Name, member: text.Name}
					if in.value, _ = asText(text.Value); in.value == "" {
						continue
					}
					if i := slices.IndexFunc(pr.Choices, func(c comfy.Choice) bool { return c.Node == id && c.Input == m.Name }); i >= 0 {
						in.isChoice, in.isFileChoice = true, pr.Choices[i].File
					}
					if (in.isFileChoice || len(in.value) <= maxNameLen+len(" [output]")) && !yield(in) {
						return
					}
				}
			}
		}
	}
}

// boundText returns the text that a binding belongs to.
func (n node) boundText(b comfy.Binding) string {
	raw, _ := n.inputs.Get(b.Input)
	if o, ok := asObject(raw); ok {
		return o.Text(b.Member)
	}
	return n.inputs.Text(b.Input)
}

// setBoundText replaces the text that a binding belongs to.
func (n node) setBoundText(b comfy.Binding, text string) {
	value := quote(text)
	raw, _ := n.inputs.Get(b.Input)
	if o, ok := asObject(raw); ok {
		value = o.With(b.Member, value).JSON()
	}
	n.inputs.Set(b.Input, value)
}
