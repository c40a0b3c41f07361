// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/farm/pyjson"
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
	text = pyjson.Escape(text)
	err := json.Unmarshal(text, &members)
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok && len(bytes.TrimSpace(text)) > 0 {
		return nil, explainSyntaxError(text, syntax)
	}
	if err != nil || len(members) == 0 {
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

// maxDepth is the number of nested arrays and objects that encoding/json reads.
const maxDepth = 10_000

// exceedsDepth reports whether the first error in text is an array or object below maxDepth others.
func exceedsDepth(text []byte) bool {
	d := jsontext.NewDecoder(bytes.NewReader(text), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for {
		if kind := d.PeekKind(); d.StackDepth() == maxDepth && (kind == '[' || kind == '{') {
			return true
		}
		if _, err := d.ReadToken(); err != nil {
			return false
		}
	}
}

// explainSyntaxError returns an error with the line of a syntax error, and its cause if that is a common one.
func explainSyntaxError(text []byte, syntax *json.SyntaxError) error {
	if exceedsDepth(text) {
		return fmt.Errorf("the workflow has more than the limit of %d nested levels; check that it is the right file", maxDepth)
	}
	at := min(max(int(syntax.Offset)-1, 0), len(text)-1)
	before, rest := bytes.TrimSpace(text[:at]), string(text[at:])
	problem := syntax.Error() + "; correct it, or export the workflow again"
	switch {
	case errors.Is(json.NewDecoder(bytes.NewReader(text)).Decode(new(json.RawMessage)), io.ErrUnexpectedEOF):
		at, problem = len(bytes.TrimRight(text, " \t\r\n")), "the text ends too early; copy or export the whole workflow again"
	case bytes.HasSuffix(before, []byte(",")) && (rest[0] == '}' || rest[0] == ']'):
		at, problem = bytes.LastIndexByte(text[:at], ','), fmt.Sprintf("a comma is not allowed before %c; delete it", rest[0])
	case rest[0] == '/' || rest[0] == '#':
		problem = "comments are not allowed; delete this one"
	case rest[0] == '\'' || strings.HasPrefix(rest, "“") || strings.HasPrefix(rest, "„"):
		problem = `text must be in plain double quotes (")`
	case rest[0] == '`':
		problem = "the line with ``` is Markdown's; delete it"
	}
	return fmt.Errorf("line %d: the workflow is not valid JSON: %s", 1+bytes.Count(text[:at], []byte("\n")), problem)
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
