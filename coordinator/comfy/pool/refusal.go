// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy"
)

// refusedType is the PromptError.Type of a worker's refusal that has no type of its own.
const refusedType = "worker_refused"

// nodeErrors is node_errors of the answer to POST /prompt, by node id.
type nodeErrors map[string]struct {
	Class  string `json:"class_type"`
	Errors []struct{ Type, Message, Details string }
}

// first returns the first error of the node with the lowest id, or nil.
func (all nodeErrors) first() *comfy.PromptError {
	for _, id := range slices.Sorted(maps.Keys(all)) {
		if n := all[id]; len(n.Errors) > 0 {
			return &comfy.PromptError{Node: id, NodeType: n.Class, Type: n.Errors[0].Type, Message: n.Errors[0].Message + ": " + n.Errors[0].Details}
		}
	}
	return nil
}

// newRefusal converts a worker's error response into the failure of a prompt.
func newRefusal(err error) *comfy.PromptError {
	out := &comfy.PromptError{Type: refusedType, Message: "the worker refused the prompt: " + err.Error()}
	s, ok := errors.AsType[*statusError](err)
	if !ok {
		return out
	}
	var body struct {
		Error struct{ Type, Message, Details string } `json:"error"`
		Nodes nodeErrors                              `json:"node_errors"`
	}
	if json.Unmarshal(s.body, &body) != nil || body.Error.Message == "" {
		return out
	}
	out.Type, out.Message = body.Error.Type, body.Error.Message
	if body.Error.Details != "" {
		out.Message += ": " + body.Error.Details
	}
	return cmp.Or(body.Nodes.first(), out)
}

// rejectsRelocation reports whether an invalid node of g names a relocated input, which its menu may not list.
func (all nodeErrors) rejectsRelocation(g graph) bool {
	for id := range all {
		if relocation.Match(g.nodes[id].inputs.JSON()) {
			return true
		}
	}
	return false
}

// findSkippedOutput returns the error of an output that the worker has not accepted, or nil. It reads a history
// entry, for a run that has not seen the answer to its submission. An output that a node pack has removed from the
// prompt does not count.
func (r *run) findSkippedOutput(entry *object) *comfy.PromptError {
	const graphIndex, outputsIndex = 2, 4
	raw, _ := entry.Get("prompt")
	item, _ := asList(raw)
	var accepted []string
	if len(item) <= outputsIndex || json.Unmarshal(item[outputsIndex], &accepted) != nil {
		return nil
	}
	nodes, _ := asObject(item[graphIndex])
	for _, id := range r.prompt.Outputs {
		if raw, isThere := nodes.Get(id); isThere && !slices.Contains(accepted, id) {
			n, _ := asObject(raw)
			return &comfy.PromptError{
				Node: id, NodeType: n.Text("class_type"), Type: "prompt_outputs_failed_validation",
				Message: fmt.Sprintf("Worker %s skipped this output, because it or a node before it is invalid. That worker's log has the reason.", r.Worker()),
			}
		}
	}
	return nil
}

// judgeSuccess returns the outcome of a run whose worker reports success. It is nil only if no output is missing
// and no continuation follows.
func (r *run) judgeSuccess(ctx context.Context) error {
	if err := r.followContinuation(ctx); err != nil {
		return err
	}
	switch {
	case len(r.stale) > 0:
		return errStaleOutput
	case r.outputError != nil:
		return &comfy.PromptError{
			Type:    "UnreadableOutput",
			Message: "The worker sent a node's output that is not JSON (" + r.outputError.Error() + "). Update or remove the node pack of that output node.",
		}
	case r.skipped != nil:
		failure := *r.skipped
		failure.Node = cmp.Or(r.alias.added[failure.Node], failure.Node)
		failure.NodeType = cmp.Or(r.alias.classes[failure.Node], failure.NodeType)
		failure.Message = relocation.ReplaceAllString(failure.Message, "")
		return &failure
	}
	return nil
}
