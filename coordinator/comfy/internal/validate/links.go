// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json/jsontext"
	"fmt"
	"math/big"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// link validates an input that another node gives: [node_id, slot].
func (v *Validator) link(n *node, in *input, value jsontext.Value, out *verdict, depth int) *python.Exception {
	parts, err := jsonvalue.Elements(value)
	if err != nil {
		return python.Raise("ValueError", "%s", err.Error())
	}
	if len(parts) != 2 {
		out.add("bad_linked_input", "Bad linked input, must be a length-2 list of [node_id, slot_index]", in.name,
			jsonvalue.Fields("input_name", in.name, "input_config", in.config, "received_value", value))
		return nil
	}
	from, raised := v.linked(parts[0])
	if raised != nil {
		return raised
	}
	received, raised := outputType(from.class, parts[1])
	if raised != nil {
		return raised
	}
	// A node pack's types may compare in ways of their own, which object_info does not
	// show; the worker judges.
	if !n.class.custom && !from.class.custom && !isSpecialType(in.kind) && !matches(received, in) {
		out.add("return_type_mismatch", "Return type mismatch between linked nodes",
			fmt.Sprintf("%s, received_type(%s) mismatch input_type(%s)", in.name, python.Str(received), python.Str(in.kind)),
			jsonvalue.Fields("input_name", in.name, "input_config", in.config, "received_type", python.Encode(received), "linked_node", value))
		return nil
	}
	verdict, raised := v.node(from, depth+1)
	if raised != nil {
		out.valid = false
		v.done[from.id] = verdictOf(raised, "exception_during_inner_validation", "Exception when validating inner node",
			jsonvalue.Fields("input_name", in.name, "input_config", in.config, "linked_node", value))
		return nil
	}
	if !verdict.valid {
		out.valid = false
	}
	return nil
}

func (v *Validator) linked(id jsontext.Value) (*node, *python.Exception) {
	value, err := python.Parse(id)
	if err != nil {
		return nil, python.Raise("ValueError", "%s", err.Error())
	}
	switch value.(type) {
	case []any, *python.Dict:
		return nil, python.Raise("TypeError", "unhashable type: '%s'", python.TypeName(value))
	}
	name, ok := value.(string)
	if n := v.byID[name]; ok && n != nil {
		return n, nil
	}
	return nil, python.Raise("KeyError", "%s", python.Repr(value))
}

// outputType is the type of a class's output, counted from the end where slot is negative.
func outputType(c *class, slot jsontext.Value) (any, *python.Exception) {
	value, err := python.Parse(slot)
	if err != nil {
		return nil, python.Raise("ValueError", "%s", err.Error())
	}
	var at *big.Int
	switch x := value.(type) {
	case *big.Int:
		at = x
	case bool:
		at, _ = python.Int(x)
	default:
		return nil, python.Raise("TypeError", "tuple indices must be integers or slices, not %s", python.TypeName(value))
	}
	n := int64(len(c.outputs))
	if !at.IsInt64() || at.Int64() >= n || at.Int64() < -n {
		if c.custom { // it may have more than it lists
			return "*", nil
		}
		return nil, python.Raise("IndexError", "tuple index out of range")
	}
	return c.outputs[(at.Int64()+n)%n], nil
}

// matches says whether an output of type received may go into an input. A type may
// be several, with commas; * is any.
func matches(received any, in *input) bool {
	a, textA := received.(string)
	b, textB := in.kind.(string)
	if a == "*" || b == "*" || isSpecialType(received) {
		return true
	}
	if !textA || !textB {
		return a == "COMBO" || b == "COMBO" || python.Equal(received, in.kind)
	}
	have := map[string]bool{}
	for t := range strings.SplitSeq(a, ",") {
		have[strings.TrimSpace(t)] = true
	}
	for t := range strings.SplitSeq(b, ",") {
		if t = strings.TrimSpace(t); have[t] || t == "*" {
			return true
		}
	}
	return have["*"]
}

// shownCycle is how many nodes of a cycle are named.
const shownCycle = 32

// cycle returns the verdict of a node that is part of a dependency cycle.
func (v *Validator) cycle(n *node) *verdict {
	v.hasCycle = true
	round := v.path[slices.Index(v.path, n):]
	named := round[:min(len(round), shownCycle)]
	var ids, steps []string
	for _, m := range named {
		ids = append(ids, m.id)
		steps = append(steps, m.id+" ("+m.class.name+")")
	}
	if len(named) < len(round) {
		steps = append(steps, fmt.Sprintf("%d more", len(round)-len(named)))
	}
	way := strings.Join(append(steps, steps[0]), " -> ")
	for _, m := range round {
		v.done[m.id] = &verdict{}
	}
	for _, m := range named {
		v.done[m.id].add("dependency_cycle", "Dependency cycle detected", way, jsonvalue.Fields("node_id", m.id, "cycle_nodes", ids))
	}
	return v.done[n.id]
}
