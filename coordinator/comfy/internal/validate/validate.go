// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package validate checks prompts and converts their values as ComfyUI does, with the same errors.
// It does no I/O: the caller supplies the node classes and the files.
//
// Only coordinator/comfy imports it.
package validate

import (
	"bytes"
	"encoding/json/jsontext"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// deepest is how long a chain of links may be. ComfyUI gives up at Python's
// recursion limit, some hundreds of nodes earlier.
const deepest = 10_000

// Refusal is ComfyUI's error body, usually with status 400.
type Refusal struct {
	Kind, Message, Details string
	Nodes                  *jsonvalue.Object // node_errors
	info                   *jsonvalue.Object // extra_info
	lacksClass             bool
}

// IsLack reports whether a worker with further node classes or menu entries might accept the prompt.
func (r *Refusal) IsLack() bool {
	return r.lacksClass || r.Nodes != nil && bytes.Contains(r.Nodes.JSON(), []byte(`"value_not_in_list"`))
}

// Body returns the refusal as JSON.
func (r *Refusal) Body() []byte {
	nodes, info := r.Nodes, r.info
	if nodes == nil {
		nodes = &jsonvalue.Object{}
	}
	if info == nil {
		info = &jsonvalue.Object{}
	}
	return jsonvalue.Fields("error", jsonvalue.Fields("type", r.Kind, "message", r.Message, "details", r.Details, "extra_info", info),
		"node_errors", nodes).JSON()
}

// node is one node of a prompt.
type node struct {
	id      string
	fields  *jsonvalue.Object
	class   *class
	inputs  *jsonvalue.Object // nil where the node has none that can be read
	text    jsontext.Value
	changed bool
	wrapped bool // a value was taken out of its __value__
	choices []Choice
	links   []*node // nil until asked for
}

// verdict is what validation says of one node. A node whose own inputs are right is
// invalid without errors where one that it is linked to is invalid.
type verdict struct {
	valid  bool
	errors []jsontext.Value
	text   []string // message: details, of each
}

func (v *verdict) add(kind, message, details string, info *jsonvalue.Object) {
	v.valid = false
	v.errors = append(v.errors, jsonvalue.Fields("type", kind, "message", message, "details", details, "extra_info", info).JSON())
	v.text = append(v.text, message+": "+details)
}

// Validator checks one prompt against the node classes, and converts its values in place. It returns
// the errors of ComfyUI 0.50.
type Validator struct {
	class          func(name string) (*class, error)
	hasFile        func(name string) bool
	hasFolder      func(input, name string) bool
	explainMissing func(class string) string
	// replacements are those of node classes, by the old one; asked for when one is missing.
	replacements func() map[string]Replacement

	nodes []*node
	byID  map[string]*node
	done  map[string]*verdict
	open  map[string]bool // nodes whose validation has begun
	path  []*node         // the same, each linked to the next

	hasCycle bool
}

// Config describes the workers for which a prompt is validated.
type Config struct {
	Catalogue *Catalogue
	// HasFile reports whether a file input's text, such as "a/b.png [output]", names a known file.
	HasFile func(name string) bool
	// HasFolder reports whether a menu's text names an uploaded folder, which no worker lists. It may be nil.
	HasFolder func(input, name string) bool
	// Replacements returns the replacements of node classes, by the old class.
	Replacements func() map[string]Replacement
	// ExplainMissing returns the advice for a class that no worker has.
	ExplainMissing func(class string) string
}

// New returns a validator for one prompt.
func New(c Config) *Validator {
	return &Validator{
		class: c.Catalogue.class, hasFile: c.HasFile, hasFolder: c.HasFolder,
		replacements: c.Replacements, explainMissing: c.ExplainMissing,
	}
}

// Checked is a valid prompt.
type Checked struct {
	Graph, Shown jsontext.Value // as a worker gets it; as queue and history show it
	Classes      []string
	Choices      []Choice
	Outputs      []string
	NodeErrors   *jsonvalue.Object // of outputs that will not run
}

// Check validates the outputs that want selects. It returns an error where ComfyUI answers 500.
func (v *Validator) Check(prompt jsontext.Value, want func(id string) bool) (*Checked, *Refusal, error) {
	graph, err := jsonvalue.ReadObject(prompt)
	if err != nil {
		return nil, nil, fmt.Errorf("prompt is %s, not an object", jsonvalue.KindName(prompt))
	}
	outputs, refused, err := v.readAll(graph, want)
	if refused != nil {
		if current := v.replaced(graph); current != nil {
			outputs, refused, err = v.readAll(current, want)
		}
	}
	switch {
	case refused != nil || err != nil:
		return nil, refused, err
	case len(outputs) == 0:
		return nil, noOutputs(), nil
	}
	return v.judge(outputs)
}

// readAll reads the nodes and returns the output nodes that are wanted.
func (v *Validator) readAll(graph *jsonvalue.Object, want func(id string) bool) (outputs []*node, _ *Refusal, _ error) {
	v.nodes, v.byID = nil, make(map[string]*node, len(graph.Members()))
	v.done, v.open = map[string]*verdict{}, map[string]bool{}
	for _, m := range graph.Members() {
		n, r, err := v.read(m)
		if r != nil || err != nil {
			return nil, r, err
		}
		v.nodes = append(v.nodes, n)
		v.byID[n.id] = n
		if n.class.output && want(n.id) {
			outputs = append(outputs, n)
		}
	}
	return outputs, nil, nil
}

func noOutputs() *Refusal {
	return &Refusal{Kind: "prompt_no_outputs", Message: "Prompt has no outputs"}
}

func (v *Validator) read(m jsonvalue.Member) (*node, *Refusal, error) {
	n := &node{id: m.Name, text: m.Value}
	switch m.Value.Kind() {
	case '{':
	case '[', '"':
		return nil, v.missing(n, nil, ""), nil
	default:
		return nil, nil, fmt.Errorf("node %s is %s, not an object", m.Name, jsonvalue.KindName(m.Value))
	}
	var err error
	if n.fields, err = jsonvalue.ReadObject(m.Value); err != nil {
		return nil, nil, err
	}
	kind, ok := n.fields.Get("class_type")
	if !ok {
		return nil, v.missing(n, nil, ""), nil
	}
	value, err := python.Parse(kind)
	if err != nil {
		return nil, nil, err
	}
	switch value.(type) {
	case []any, *python.Dict:
		return nil, nil, fmt.Errorf("class_type of node %s is %s, not a string", m.Name, jsonvalue.KindName(kind))
	}
	name, _ := value.(string)
	c, err := v.class(name)
	if err != nil {
		return nil, v.missing(n, kind, fmt.Sprintf(": its worker describes it in a way that cannot be read: %v", err)), nil
	}
	if c == nil {
		return nil, v.missing(n, kind, ": "+v.explainMissing(python.Str(value))), nil
	}
	n.class = c
	if inputs, ok := n.fields.Get("inputs"); ok && inputs.Kind() == '{' {
		if n.inputs, err = jsonvalue.ReadObject(inputs); err != nil {
			return nil, nil, err
		}
	}
	return n, nil, nil
}

// missing returns the refusal for a node whose class is absent or unknown to all workers. advice is
// appended to the details.
func (v *Validator) missing(n *node, class jsontext.Value, advice string) *Refusal {
	about, _ := jsonvalue.ReadObject(jsonvalue.Get(n.fields, "_meta"))
	title, hasTitle := about.Get("title")
	if !hasTitle {
		title = class
	}
	name, _ := python.Parse(orNull(title))
	r := &Refusal{
		Kind: "missing_node_type", Message: fmt.Sprintf("Node '%s' not found. The custom node may not be installed.", python.Str(name)),
		Details: "Node ID '#" + n.id + "'" + advice, lacksClass: class != nil,
		info: jsonvalue.Fields("node_id", n.id, "class_type", orNull(class), "node_title", orNull(title)),
	}
	if class == nil {
		if !python.Bool(name) {
			name = "ID #" + n.id
		}
		r.Message = fmt.Sprintf("Node '%s' has no class_type. The workflow may be corrupted or a custom node is missing.", python.Str(name))
	}
	return r
}

func orNull(v jsontext.Value) jsontext.Value {
	if v == nil {
		return jsonvalue.Encode(nil)
	}
	return v
}

// judge validates from each output on.
func (v *Validator) judge(outputs []*node) (*Checked, *Refusal, error) {
	var good []string
	var bad []*node
	var details []string
	for _, o := range outputs {
		verdict, raised := v.node(o, 0)
		if raised != nil {
			verdict = verdictOf(raised, "exception_during_validation", "Exception when validating node", &jsonvalue.Object{})
			v.done[o.id] = verdict
		}
		if verdict.valid {
			good = append(good, o.id)
			continue
		}
		bad = append(bad, o)
		details = append(details, verdict.text...)
	}
	errors := v.nodeErrors(bad)
	if e := v.checkLoops(outputs); e != nil {
		v.addLoopError(errors, e)
		good = slices.DeleteFunc(good, func(id string) bool { _, found := slices.BinarySearch(e.Outputs, id); return found })
		details = append(details, e.Message+": "+e.Details)
	}
	if len(good) == 0 {
		return nil, &Refusal{Kind: "prompt_outputs_failed_validation", Message: "Prompt outputs failed validation", Details: strings.Join(details, "\n"), Nodes: errors}, nil
	}
	c := &Checked{Outputs: good, NodeErrors: errors}
	c.Graph, c.Shown = v.graph()
	v.upstream(good, func(n *node) bool { c.Choices = append(c.Choices, n.choices...); return true })
	for _, n := range v.nodes {
		c.Classes = append(c.Classes, n.class.name)
	}
	slices.Sort(c.Classes)
	c.Classes = slices.Compact(c.Classes)
	return c, nil, nil
}

// verdictOf is the verdict of a node whose validation raised; info is what the
// error says besides.
func verdictOf(e *python.Exception, kind, message string, info *jsonvalue.Object) *verdict {
	if len(info.Members()) > 0 {
		info.Set("exception_message", jsonvalue.Text(e.Message))
	}
	info.Set("exception_type", jsonvalue.Text(e.Class))
	info.Set("traceback", jsonvalue.Encode([]string{"  distorch: " + e.Class + ": " + e.Message + "\n"}))
	v := &verdict{}
	v.add(kind, message, e.Message, info)
	return v
}

// node validates n and what it is linked to. It raises what ComfyUI raises there,
// which is then an error of n.
func (v *Validator) node(n *node, depth int) (*verdict, *python.Exception) {
	if done := v.done[n.id]; done != nil {
		return done, nil
	}
	if v.open[n.id] {
		return v.cycle(n), nil
	}
	if depth > deepest {
		return &verdict{}, nil
	}
	v.open[n.id] = true
	v.path = append(v.path, n)
	defer func() {
		delete(v.open, n.id)
		v.path = v.path[:len(v.path)-1]
	}()
	if n.inputs == nil {
		inputs, ok := n.fields.Get("inputs")
		switch {
		case !ok:
			return nil, python.Raise("KeyError", "'inputs'")
		case inputs.Kind() != '[' && inputs.Kind() != '"':
			value, _ := python.Parse(inputs)
			return nil, python.Raise("TypeError", "argument of type '%s' is not iterable", python.TypeName(value))
		}
		n.inputs = &jsonvalue.Object{} // of a list: no input is in it
	}
	out := &verdict{valid: true}
	inputs, invalid := n.class.expand(n.inputs)
	if invalid != nil {
		out.add("invalid_dynamic_input", "Invalid dynamic input", invalid.Message, jsonvalue.Fields("input_name", invalid.Input))
		inputs = nil
	}
	for i := range inputs {
		if raised := v.input(n, &inputs[i], out, depth); raised != nil {
			return nil, raised
		}
	}
	if cycle := v.done[n.id]; cycle != nil {
		out.errors, out.text = append(cycle.errors, out.errors...), append(cycle.text, out.text...)
		out.valid = false
	}
	v.done[n.id] = out
	return out, nil
}

func (v *Validator) input(n *node, in *input, out *verdict, depth int) *python.Exception {
	value, ok := n.inputs.Get(in.name)
	if !ok {
		if in.required && (in.kind == matchType || !isSpecialType(in.kind)) { // An unknown dynamic type may need no value.
			shown := in.name
			if in.isPart {
				shown = shown[strings.LastIndexByte(shown, '.')+1:]
			}
			out.add("required_input_missing", "Required input is missing", shown, jsonvalue.Fields("input_name", in.name))
		}
		return nil
	}
	if value.Kind() == '[' {
		return v.link(n, in, value, out, depth)
	}
	return v.literal(n, in, value, out)
}

// nodeErrors lists the nodes with errors, each with the bad outputs that depend on
// it. The work is bounded: an answer need not list more than a person reads.
func (v *Validator) nodeErrors(bad []*node) *jsonvalue.Object {
	const most = 300_000
	dependents := map[string][]string{}
	work := 0
	for _, o := range bad {
		v.upstream([]string{o.id}, func(n *node) bool {
			if d := v.done[n.id]; d != nil && len(d.errors) > 0 {
				dependents[n.id] = append(dependents[n.id], o.id)
			}
			work += 1 + len(v.links(n))
			return work < most
		})
	}
	out := &jsonvalue.Object{}
	for _, n := range v.nodes {
		if d := v.done[n.id]; d != nil && len(d.errors) > 0 && len(dependents[n.id]) > 0 {
			out.Set(n.id, jsonvalue.Fields("errors", d.errors, "dependent_outputs", dependents[n.id], "class_type", n.class.name).JSON())
		}
	}
	return out
}

// upstream visits the nodes that the given ones are linked to, them included, each
// once, while visit wants more.
func (v *Validator) upstream(ids []string, visit func(*node) bool) {
	seen := map[string]bool{}
	var queue []*node
	add := func(n *node) {
		if !seen[n.id] {
			seen[n.id] = true
			queue = append(queue, n)
		}
	}
	for _, id := range ids {
		add(v.byID[id])
	}
	for len(queue) > 0 {
		n := queue[0]
		queue = queue[1:]
		if !visit(n) {
			return
		}
		for _, from := range v.links(n) {
			add(from)
		}
	}
}

// links are the nodes that n is linked to.
func (v *Validator) links(n *node) []*node {
	if n.links != nil || n.inputs == nil {
		return n.links
	}
	n.links = []*node{}
	for _, m := range n.inputs.Members() {
		if m.Value.Kind() != '[' {
			continue
		}
		parts, err := jsonvalue.Elements(m.Value)
		if err != nil || len(parts) != 2 {
			continue
		}
		if from, raised := v.linked(parts[0]); raised == nil {
			n.links = append(n.links, from)
		}
	}
	return n.links
}

// Choice is a text that an input takes from a list, which not every worker need have.
type Choice struct {
	Node, Class, Input string
	Value              string
	// File: it names a file, in the input folder unless it ends in " [output]" or
	// " [temp]". A worker's list need not have it if HasFile does.
	File bool
}

// Wanted returns a predicate that reports whether an output node is in a request's
// partial_execution_targets. Nil targets select all nodes.
func Wanted(targets jsontext.Value) (func(id string) bool, error) {
	if targets == nil {
		return func(string) bool { return true }, nil
	}
	value, err := python.Parse(targets)
	if err != nil {
		return nil, err
	}
	switch x := value.(type) {
	case string: // Python's in
		return func(id string) bool { return strings.Contains(x, id) }, nil
	case *python.Dict:
		return func(id string) bool { _, ok := x.Values[id]; return ok }, nil
	case []any:
		ids := make(map[string]bool, len(x))
		for _, e := range x {
			if s, ok := e.(string); ok {
				ids[s] = true
			}
		}
		return func(id string) bool { return ids[id] }, nil
	default:
		return nil, fmt.Errorf("partial_execution_targets is %s, not a list", jsonvalue.KindName(targets))
	}
}
