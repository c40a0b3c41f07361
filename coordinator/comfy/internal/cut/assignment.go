// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cut

import (
	"encoding/json"
	"strings"
)

// Assignment is the worker that a user chose for a node.
type Assignment struct {
	Worker  string // empty: the node is not assigned
	InTitle bool   // the name comes from the node's title
}

// ReadAssignment returns the assignment in a node's _meta object: the field distorch_worker, or
// else the last word of the title if it is @NAME. An empty distorch_worker overrides the title.
func ReadAssignment(meta json.RawMessage) Assignment {
	var fields struct {
		Worker json.RawMessage `json:"distorch_worker"`
		Title  any             `json:"title"`
	}
	if json.Unmarshal(meta, &fields) != nil {
		return Assignment{}
	}
	if len(fields.Worker) > 0 && string(fields.Worker) != "null" {
		var name string
		if json.Unmarshal(fields.Worker, &name) != nil {
			name = string(fields.Worker) // a name such as 4090, written as a number
		}
		return Assignment{Worker: name}
	}
	title, _ := fields.Title.(string)
	words := strings.Fields(title)
	if len(words) == 0 {
		return Assignment{}
	}
	name, ok := strings.CutPrefix(words[len(words)-1], "@")
	if !ok || name == "" {
		return Assignment{}
	}
	return Assignment{Worker: name, InTitle: true}
}
