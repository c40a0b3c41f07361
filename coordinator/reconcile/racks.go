// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/placement"
)

// maxRackLinkFraction decides whether a rack matters: its best outgoing link must be slower than this
// fraction of its nodes' own rate. Other racks are ignored, because the search is exact for a uniform
// network.
const maxRackLinkFraction = 0.8

// rackGroups groups the nodes by their rack labels, each group with the best measured link out of the rack.
// It omits racks without such a measurement, and racks whose outgoing link is about as fast as their internal
// ones.
func (w *reconciler) rackGroups(nodes []placement.Node) []placement.Group {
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
	own := map[string]float64{} // by rack: the best link rate of its nodes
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
			for _, name := range []string{n.Rack, peer.Rack} { // the link leads out of both racks
				if g := racks[name]; g != nil && l.BytesPerSecond > g.BytesPerSecond {
					g.BytesPerSecond, g.Latency = l.BytesPerSecond, l.Latency
				}
			}
		}
	}
	var out []placement.Group
	for _, name := range slices.Sorted(maps.Keys(racks)) {
		if g := racks[name]; g.BytesPerSecond > 0 && g.BytesPerSecond < maxRackLinkFraction*own[name] {
			out = append(out, *g)
		}
	}
	return out
}
