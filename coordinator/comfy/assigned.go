// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"encoding/json"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
)

// AssignedWorkers returns the sorted names of the workers to which a graph assigns nodes.
func AssignedWorkers(graph json.RawMessage) []string {
	// Most graphs have no assignment and need not be parsed. \u0040 is an escaped @.
	hints := []string{"@", `\u0040`, "distorch_worker"}
	if !slices.ContainsFunc(hints, func(hint string) bool { return bytes.Contains(graph, []byte(hint)) }) {
		return nil
	}
	var nodes map[string]struct {
		Meta json.RawMessage `json:"_meta"`
	}
	if json.Unmarshal(graph, &nodes) != nil {
		return nil
	}
	var names []string
	for _, n := range nodes {
		if name := cut.ReadAssignment(n.Meta).Worker; name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
