// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package nodename defines how JSON output identifies a node. Commands, the HTTP API and events use the same
// fields, so that a program can match nodes between them.
//
// Any package may import it. It imports nothing of distorch.
package nodename

// On is embedded in whatever an answer says of one node. Further nodes of the same object
// have fields of their own, such as from and from_id. Lists of nodes are lists of names;
// beside those of a plan that runs stands placed_on, a list of these.
type On struct {
	Node     string `json:"node"` // its name; older than the two below, and an id in the JSON of plans
	NodeName string `json:"node_name"`
	NodeID   string `json:"node_id"` // empty where whoever answers does not know it
}

// Of names a node.
func Of(name, id string) On { return On{name, name, id} }

// Names are those of a list, in its order; never nil.
func Names(nodes []On) []string {
	names := make([]string, len(nodes))
	for i, n := range nodes {
		names[i] = n.NodeName
	}
	return names
}
