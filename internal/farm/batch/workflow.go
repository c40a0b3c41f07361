// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Node is a node of a workflow in ComfyUI's API format.
type Node struct {
	Class  string                     `json:"class_type"`
	Inputs map[string]json.RawMessage `json:"inputs"`
	Meta   struct {
		Title string `json:"title"`
	} `json:"_meta"`
}

// Workflow has the nodes of a workflow by id.
type Workflow map[string]Node

// maxListed is the number of names that an error message lists.
const maxListed = 12

// ParseWorkflow reads a workflow in ComfyUI's API format.
func ParseWorkflow(text []byte) (Workflow, error) {
	const export = "in ComfyUI, choose File > Export (API) and use that file"
	var members map[string]json.RawMessage
	if err := json.Unmarshal(text, &members); err != nil || len(members) == 0 {
		return nil, errors.New("the workflow is not a JSON object with nodes; " + export)
	}
	if IsLink(members["nodes"]) {
		return nil, errors.New("the workflow is in the editor's format; " + export)
	}
	w := Workflow{}
	for _, id := range slices.Sorted(maps.Keys(members)) {
		var n Node
		if err := json.Unmarshal(members[id], &n); err != nil || n.Class == "" {
			return nil, fmt.Errorf("%s in the workflow is not a node with class_type and inputs; %s", plaintext.Quote(id), export)
		}
		w[id] = n
	}
	return w, nil
}

// IsLink reports whether an input's value is a JSON array, which ComfyUI reads as a link to another node.
func IsLink(value json.RawMessage) bool { return len(value) > 0 && value[0] == '[' }

// IsNumber reports whether an input's value is a JSON number.
func IsNumber(value json.RawMessage) bool {
	return len(value) > 0 && (value[0] == '-' || '0' <= value[0] && value[0] <= '9')
}

// IDs returns the node ids, with numeric ids in numeric order.
func (w Workflow) IDs() []string {
	return slices.SortedFunc(maps.Keys(w), func(a, b string) int { return cmp.Or(len(a)-len(b), strings.Compare(a, b)) })
}

// source returns the id of the node that a link comes from.
func source(link json.RawMessage) string {
	var parts []any
	if json.Unmarshal(link, &parts) != nil || len(parts) == 0 {
		return ""
	}
	return fmt.Sprint(parts[0])
}

// SeedInputs returns the inputs that hold a seed: numbers named seed or ending in _seed, and the values
// of primitive nodes that are linked to such an input. It omits the inputs in varied.
func (w Workflow) SeedInputs(varied []Axis) ([]Input, error) {
	var found []Input
	for _, id := range w.IDs() {
		for _, name := range slices.Sorted(maps.Keys(w[id].Inputs)) {
			if name != "seed" && !strings.HasSuffix(name, "_seed") {
				continue
			}
			in := Input{id, name}
			if value := w[id].Inputs[name]; IsLink(value) {
				in = Input{source(value), "value"}
			}
			isVaried := slices.ContainsFunc(varied, func(a Axis) bool { return a.Input == in })
			if IsNumber(w[in.Node].Inputs[in.Name]) && !isVaried && !slices.Contains(found, in) {
				found = append(found, in)
			}
		}
	}
	if found == nil {
		return nil, errors.New("seeds: the workflow has no input named seed or noise_seed that is not varied already; omit the seeds, and vary the input by its name")
	}
	return found, nil
}

// CheckInput returns an error unless the workflow has a value, and not a link, for the input.
func (w Workflow) CheckInput(in Input) error {
	n, ok := w[in.Node]
	if !ok {
		return w.unknownNode(in.Node)
	}
	value, ok := n.Inputs[in.Name]
	switch {
	case !ok:
		names := slices.DeleteFunc(slices.Sorted(maps.Keys(n.Inputs)), func(name string) bool { return IsLink(n.Inputs[name]) })
		return fmt.Errorf("node %s has no input %s; inputs that can be varied: %s", w.describe(in.Node), plaintext.Quote(in.Name), cmp.Or(plaintext.List(names, maxListed), "none"))
	case IsLink(value):
		return fmt.Errorf("input %s is linked to node %s; vary an input of that node instead", in, w.describe(source(value)))
	}
	return nil
}

func (w Workflow) describe(id string) string {
	return fmt.Sprintf("%s (%s)", id, cmp.Or(w[id].Meta.Title, w[id].Class))
}

func (w Workflow) unknownNode(name string) error {
	nodes := plaintext.First(w.IDs(), maxListed, w.describe)
	return fmt.Errorf("the workflow has no node with the id or title %s; its nodes are %s", plaintext.Quote(name), strings.Join(nodes, ", "))
}

// FindInput resolves NODE.INPUT, where NODE is an id or a title. Titles and input names may contain dots.
func (w Workflow) FindInput(name string) (Input, error) {
	last := strings.LastIndexByte(name, '.')
	if last < 0 {
		return Input{}, fmt.Errorf("%s is not NODE.INPUT; write it as in 6.text", plaintext.Quote(name))
	}
	for dot := last; dot >= 0; dot = strings.LastIndexByte(name[:dot], '.') {
		switch ids := w.findNodes(name[:dot]); len(ids) {
		case 0:
		case 1:
			in := Input{ids[0], name[dot+1:]}
			return in, w.CheckInput(in)
		default:
			return Input{}, fmt.Errorf("nodes %s have the title %s; use one of these ids instead", plaintext.List(ids, maxListed), plaintext.Quote(name[:dot]))
		}
	}
	return Input{}, w.unknownNode(name[:last])
}

// findNodes returns the node with this id, or else the nodes with this title. Case is ignored in titles,
// and a node without a title is found by its class.
func (w Workflow) findNodes(name string) []string {
	if _, ok := w[name]; ok {
		return []string{name}
	}
	return slices.DeleteFunc(w.IDs(), func(id string) bool { return !strings.EqualFold(cmp.Or(w[id].Meta.Title, w[id].Class), name) })
}
