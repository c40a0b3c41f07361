// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/loops"
)

// checkLoops returns the first error in the structure of the prompt's loops, or nil. The outputs have been validated.
// It leaves the check to the worker if the prompt has very many loops, or a node pack's own boundary.
func (v *Validator) checkLoops(outputs []*node) *loops.Error {
	boundaries := 0
	for _, n := range v.nodes {
		if n.class.name == loops.StartClass || n.class.name == loops.EndClass {
			boundaries++
		} else if n.class.mayBoundLoop {
			return nil
		}
	}
	if boundaries == 0 || boundaries > loops.MaxBoundaries || v.hasCycle {
		return nil
	}
	nodes := make(map[string]loops.Node, len(v.nodes))
	for _, n := range v.nodes {
		described := loops.Node{Class: n.class.name}
		for _, from := range v.links(n) {
			described.Sources = append(described.Sources, from.id)
		}
		if link, _ := jsonvalue.Elements(jsonvalue.Get(n.inputs, "accumulate")); len(link) == 2 {
			described.Accumulate, _ = jsonvalue.AsText(link[0])
		}
		nodes[n.id] = described
	}
	var ids []string
	for _, o := range outputs {
		ids = append(ids, o.id)
	}
	_, err := loops.Find(nodes, ids, slices.Collect(maps.Keys(v.done)))
	return err
}

// addLoopError adds an error of loops to the node_errors of each node at fault.
func (v *Validator) addLoopError(nodeErrors *jsonvalue.Object, e *loops.Error) {
	var described verdict
	described.add("custom_validation_failed", e.Message, e.Details,
		jsonvalue.Fields("input_name", "loop boundary", "loop_error_type", e.Type, "node_ids", e.Nodes, "output_ids", e.Outputs))
	for _, id := range e.Nodes {
		earlier, _ := jsonvalue.ReadObject(jsonvalue.Get(nodeErrors, id))
		errors, _ := jsonvalue.Elements(jsonvalue.Get(earlier, "errors"))
		dependents, _ := jsonvalue.Elements(jsonvalue.Get(earlier, "dependent_outputs"))
		outputs := slices.Clone(e.Outputs)
		for _, dependent := range dependents {
			output, _ := jsonvalue.AsText(dependent)
			outputs = append(outputs, output)
		}
		slices.Sort(outputs)
		nodeErrors.Set(id, jsonvalue.Fields("errors", append(errors, described.errors...), "dependent_outputs", slices.Compact(outputs), "class_type", v.byID[id].class.name).JSON())
	}
}
