// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package records

import (
	"cmp"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Absent returns the nodes that have joined and are not registered, sorted by name. They have left,
// or their agents are still calibrating.
func Absent(st *store.State) []*pb.AbsentNode {
	var out []*pb.AbsentNode
	for name, e := range st.Names {
		id, err := identity.NodeIDOf(e.Value.GetValue())
		if _, here := st.Nodes[id]; err != nil || here {
			continue
		}
		n := &pb.AbsentNode{Name: name, Id: id}
		if left := st.Left[id].Value; left != nil {
			n.Address, n.SinceUnix = left.GetAddress(), left.GetSinceUnix()
		}
		if since := st.Links[id].Value.GetMeasuringUnix(); since != 0 {
			n.Measuring, n.SinceUnix = true, since
		}
		out = append(out, n)
	}
	slices.SortFunc(out, func(a, b *pb.AbsentNode) int { return cmp.Compare(a.Name, b.Name) })
	return out
}

// NodeNamesByID returns the names of all nodes that have joined, registered or not.
func NodeNamesByID(st *store.State) map[string]string {
	out := map[string]string{}
	for name, e := range st.Names {
		if id, err := identity.NodeIDOf(e.Value.GetValue()); err == nil {
			out[id] = name
		}
	}
	return out
}

// AdmitsByCost reports whether a node takes any request that fits a workload's memory. One that
// has left is no obstacle: its stages are placed elsewhere.
func AdmitsByCost(st *store.State, node string) bool {
	n := st.Nodes[node].Value
	return n == nil || n.GetAdmitsByCost()
}

// NodeName returns the name of a registered node, or its id if it has none.
func NodeName(st *store.State, id string) string {
	if n := st.Nodes[id].Value.GetName(); n != "" {
		return n
	}
	return id
}

// NodeNames returns the sorted names of the registered nodes.
func NodeNames(st *store.State) []string {
	var out []string
	for id := range st.Nodes {
		out = append(out, NodeName(st, id))
	}
	slices.Sort(out)
	return out
}

// IsDraining reports whether stages must leave a node, because it is drained or its agent is
// stopping.
func IsDraining(st *store.State, node string) bool {
	return st.Cordons[node].Value.GetDrain() || st.Nodes[node].Value.GetStopping()
}
