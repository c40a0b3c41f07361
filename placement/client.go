// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import "slices"

// loopbackRate is the rate, in bytes/s, at which a forward's input and output pass between a client, the endpoint and
// an agent on one machine. They are still copied and encrypted.
const loopbackRate = 1e9

// EndpointLinks returns the link between the endpoint and each of the nodes. A node with the client needs no network.
// The other nodes are also limited by that node's link. If no node has the client, each node's own link counts.
func EndpointLinks(nodes []Node) []Link {
	client := slices.IndexFunc(nodes, func(n Node) bool { return n.HasClient && n.Link.BytesPerSecond > 0 })
	links := make([]Link, len(nodes))
	for i := range nodes {
		l := nodes[i].Link
		switch {
		case nodes[i].HasClient:
			l.BytesPerSecond, l.Latency = max(l.BytesPerSecond, loopbackRate), 0
		case client >= 0:
			l.BytesPerSecond, l.Latency = min(l.BytesPerSecond, nodes[client].Link.BytesPerSecond), max(l.Latency, nodes[client].Link.Latency)
		}
		links[i] = l
	}
	return links
}
