// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/placement"
)

// slower is how much of a node's own rate a link out of its rack has at most for the rack to
// count: plans for nodes of which each reaches all others alike are exact.
const slower = 0.8

// racks are the nodes that stand together, as their labels say, with the best link that was
// measured out of each rack. Racks that others reach as well as their own nodes do, or whose
// links nobody measured, are none.
func (w *reconciler) racks(nodes []placement.Node) []placement.Group {
	racks := map[string]*placement.Group{}
	for _, n := range nodes {
		if known := w.node[string(n.ID)]; known != nil && known.Rack != "" {
			if racks[known.Rack] == nil {
				racks[known.Rack] = &placement.Group{Name: known.Rack, Kind: placement.GroupRack}
			}
			racks[known.Rack].Nodes = append(racks[known.Rack].Nodes, n.ID)
		}
	}
	if len(racks) < 2 {
		return nil
	}
	own := map[string]float64{} // the best link of a rack's nodes
	for i := range w.nodes {
		n := &w.nodes[i]
		if n.Link == nil || racks[n.Rack] == nil {
			continue
		}
		own[n.Rack] = max(own[n.Rack], n.Link.BytesPerSecond)
		for _, l := range n.Peers {
			peer := w.node[l.Node]
			if peer == nil || peer.Rack == "" || peer.Rack == n.Rack {
				continue
			}
			for _, name := range []string{n.Rack, peer.Rack} { // both are left
				if g := racks[name]; g != nil && l.BytesPerSecond > g.BytesPerSecond {
					g.BytesPerSecond, g.Latency = l.BytesPerSecond, l.Latency
				}
			}
		}
	}
	var out []placement.Group
	for _, name := range slices.Sorted(maps.Keys(racks)) {
		if g := racks[name]; g.BytesPerSecond > 0 && g.BytesPerSecond < slower*own[name] {
			out = append(out, *g)
		}
	}
	return out
}
