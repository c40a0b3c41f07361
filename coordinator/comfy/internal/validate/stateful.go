// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import "github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"

// refuseStateful returns a refusal for a node of ComfyUI that depends on the state of one worker, or else nil.
//
// A chat would block its worker until that restarts, because ComfyUI cannot interrupt the wait for /api/chat/input.
// A model state is a file in one worker's folder, and any other worker would silently begin with an empty one.
func refuseStateful(n *node) *Refusal {
	refuse := func(cause, effect string) *Refusal {
		return &Refusal{
			Kind: "invalid_prompt", Message: "Cannot execute because the remote worker endpoint " + cause + ".",
			Details: "node " + n.id + " (" + n.class.name + ") " + effect + "; run this workflow in a worker's own ComfyUI",
		}
	}
	switch {
	case n.class.custom:
		return nil
	case n.class.name == "ChatInput":
		return refuse("does not forward chat messages", "would wait forever")
	case n.class.name == "OpenModelState":
		if mode, _ := jsonvalue.AsText(jsonvalue.Get(n.inputs, "mode")); mode != "create state" {
			return refuse("does not keep model states", "would load another state on each worker")
		}
	}
	return nil
}
