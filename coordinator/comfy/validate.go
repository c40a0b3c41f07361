// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
)

// deepest is how long a chain of links may be. ComfyUI gives up at Python's
// recursion limit, some hundreds of nodes earlier.
const deepest = 10_000

// refusal is an answer with status 400.
type refusal struct {
	kind, message, details string
	nodes                  *object // node_errors
	info                   *object // extra_info
}

func (r *refusal) body() []byte {
	nodes, info := r.nodes, r.info
	if nodes == nil {
		nodes = &object{}
	}
	if info == nil {
		info = &object{}
	}
	return fields("error", fields("type", r.kind, "message", r.message, "details", r.details, "extra_info", info),
		"node_errors", nodes).JSON()
}

// node is one node of a prompt.
type node struct {
	id      string
	fields  *object
	class   *class
	inputs  *object // nil where the node has none that can be read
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

func (v *verdict) add(kind, message, details string, info *object) {
	v.valid = false
	v.errors = append(v.errors, fields("type", kind, "message", message, "details", details, "extra_info", info).JSON())
	v.text = append(v.text, message+": "+details)
}

// validation checks one prompt against the classes, converting values in place. Its
// errors are those of v0.3.64, but for what speaks says that a newer one has.
type validation struct {
	class   func(name string) (*class, error)
	hasFile func(f FileRef) bool
	speaks  release
	// replacements are those of node classes, by the old one; asked for when one is missing.
	replacements func() map[string]Replacement

	nodes []*node
	byID  map[string]*node
	done  map[string]*verdict
	open  map[string]bool // nodes whose validation has begun
	path  []*node         // the same, each linked to the next
}

// checked is a valid prompt.
type checked struct {
	graph, shown jsontext.Value // as a worker gets it; as queue and history show it
	classes      []string
	choices      []Choice
	outputs      []string
	nodeErrors   *object // of outputs that will not run
}

// check errs where ComfyUI answers 500.
func (v *validation) check(prompt jsontext.Value, want func(id string) bool) (*checked, *refusal, error) {
	if k := prompt.Kind(); k == '[' || k == '"' {
		if string(prompt) == "[]" || string(prompt) == `""` {
			return nil, noOutputs(), nil
		}
	}
	graph, err := readObject(prompt)
	if err != nil {
		return nil, nil, fmt.Errorf("prompt is %s, not an object", kindName(prompt))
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
func (v *validation) readAll(graph *object, want func(id string) bool) (outputs []*node, _ *refusal, _ error) {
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

func noOutputs() *refusal {
	return &refusal{kind: "prompt_no_outputs", message: "Prompt has no outputs"}
}

func (v *validation) read(m member) (*node, *refusal, error) {
	n := &node{id: m.Name, text: m.Value}
	switch m.Value.Kind() {
	case '{':
	case '[', '"':
		return nil, v.missing(n, nil, ""), nil
	default:
		return nil, nil, fmt.Errorf("node %s is %s, not an object", m.Name, kindName(m.Value))
	}
	var err error
	if n.fields, err = readObject(m.Value); err != nil {
		return nil, nil, err
	}
	kind, ok := n.fields.Get("class_type")
	if !ok {
		return nil, v.missing(n, nil, ""), nil
	}
	value, err := parse(kind)
	if err != nil {
		return nil, nil, err
	}
	switch value.(type) {
	case []any, *pyDict:
		return nil, nil, fmt.Errorf("class_type of node %s is %s, not a string", m.Name, kindName(kind))
	}
	name, _ := value.(string)
	c, err := v.class(name)
	if err != nil {
		return nil, v.missing(n, kind, fmt.Sprintf(": its worker describes it in a way that cannot be read: %v", err)), nil
	}
	if c == nil {
		return nil, v.missing(n, kind, ": "+(&NoWorkerError{Classes: []string{pyStr(value)}}).Error()), nil
	}
	n.class = c
	if inputs, ok := n.fields.Get("inputs"); ok && inputs.Kind() == '{' {
		if n.inputs, err = readObject(inputs); err != nil {
			return nil, nil, err
		}
	}
	return n, nil, nil
}

// missing refuses a node without a class, or of one that no worker has; way says
// what to do.
func (v *validation) missing(n *node, class jsontext.Value, way string) *refusal {
	r := &refusal{kind: "invalid_prompt", message: "Cannot execute because a node is missing the class_type property.", details: "Node ID '#" + n.id + "'" + way}
	value, _ := parse(class)
	if class != nil {
		r.message = fmt.Sprintf("Cannot execute because node %s does not exist.", pyStr(value))
	}
	if v.speaks < withMissingNode {
		return r
	}
	r.kind = "missing_node_type"
	about, _ := n.fields.Get("_meta")
	title := class
	if o, err := readObject(about); err == nil {
		if given, ok := o.Get("title"); ok {
			title = given
		}
	}
	r.info = fields("node_id", n.id, "class_type", orNull(class), "node_title", orNull(title))
	return r
}

func orNull(v jsontext.Value) jsontext.Value {
	if v == nil {
		return encode(nil)
	}
	return v
}

// judge validates from each output on.
func (v *validation) judge(outputs []*node) (*checked, *refusal, error) {
	var good []string
	var bad []*node
	var details []string
	for _, o := range outputs {
		verdict, raised := v.node(o, 0)
		if raised != nil {
			verdict = verdictOf(raised, "exception_during_validation", "Exception when validating node", &object{})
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
	if len(good) == 0 {
		return nil, &refusal{kind: "prompt_outputs_failed_validation", message: "Prompt outputs failed validation", details: strings.Join(details, "\n"), nodes: errors}, nil
	}
	c := &checked{outputs: good, nodeErrors: errors}
	c.graph, c.shown = v.graph()
	v.upstream(good, func(n *node) bool {
		c.choices = append(c.choices, n.choices...)
		return true
	})
	for _, n := range v.nodes {
		c.classes = append(c.classes, n.class.name)
	}
	slices.Sort(c.classes)
	c.classes = slices.Compact(c.classes)
	return c, nil, nil
}

// verdictOf is the verdict of a node whose validation raised; info is what the
// error says besides.
func verdictOf(e *exception, kind, message string, info *object) *verdict {
	if len(info.Members()) > 0 {
		info.Set("exception_message", text(e.message))
	}
	info.Set("exception_type", text(e.class))
	info.Set("traceback", encode([]string{"  distorch: " + e.class + ": " + e.message + "\n"}))
	v := &verdict{}
	v.add(kind, message, e.message, info)
	return v
}

// node validates n and what it is linked to. It raises what ComfyUI raises there,
// which is then an error of n.
func (v *validation) node(n *node, depth int) (*verdict, *exception) {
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
			return nil, raise("KeyError", "'inputs'")
		case inputs.Kind() != '[' && inputs.Kind() != '"':
			value, _ := parse(inputs)
			return nil, raise("TypeError", "argument of type '%s' is not iterable", pyType(value))
		}
		n.inputs = &object{} // of a list: no input is in it
	}
	out := &verdict{valid: true}
	for i := range n.class.inputs {
		if raised := v.input(n, &n.class.inputs[i], out, depth); raised != nil {
			return nil, raised
		}
	}
	if n.class.dynamic {
		for _, m := range n.inputs.Members() {
			if slices.ContainsFunc(n.class.inputs, func(in input) bool { return in.name == m.Name }) || m.Value.Kind() != '[' {
				continue
			}
			any := input{name: m.Name, kind: "*", config: array(text("*"), (&object{}).JSON())}
			if raised := v.input(n, &any, out, depth); raised != nil {
				return nil, raised
			}
		}
	}
	if cycle := v.done[n.id]; cycle != nil {
		out.errors, out.text = append(cycle.errors, out.errors...), append(cycle.text, out.text...)
		out.valid = false
	}
	v.done[n.id] = out
	return out, nil
}

func (v *validation) input(n *node, in *input, out *verdict, depth int) *exception {
	value, ok := n.inputs.Get(in.name)
	if !ok {
		if in.required && !dynamicType(in.kind) {
			out.add("required_input_missing", "Required input is missing", in.name, fields("input_name", in.name))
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
func (v *validation) nodeErrors(bad []*node) *object {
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
	out := &object{}
	for _, n := range v.nodes {
		if d := v.done[n.id]; d != nil && len(d.errors) > 0 && len(dependents[n.id]) > 0 {
			out.Set(n.id, fields("errors", d.errors, "dependent_outputs", dependents[n.id], "class_type", n.class.name).JSON())
		}
	}
	return out
}

// upstream visits the nodes that the given ones are linked to, them included, each
// once, while visit wants more.
func (v *validation) upstream(ids []string, visit func(*node) bool) {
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
func (v *validation) links(n *node) []*node {
	if n.links != nil || n.inputs == nil {
		return n.links
	}
	n.links = []*node{}
	for _, m := range n.inputs.Members() {
		if m.Value.Kind() != '[' {
			continue
		}
		parts, err := elements(m.Value)
		if err != nil || len(parts) != 2 {
			continue
		}
		if from, raised := v.linked(parts[0]); raised == nil {
			n.links = append(n.links, from)
		}
	}
	return n.links
}
