// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package clusterstate

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// UsesDrainingNode reports whether a deployment has a stage or offloaded blocks on a draining node.
func UsesDrainingNode(st *store.State, deployment string) bool {
	for _, s := range store.Seats(st.Plans[deployment].Value) {
		if IsDraining(st, s.GetNode()) || slices.ContainsFunc(s.GetTiers(), func(t *pb.BlockTier) bool { return IsDraining(st, t.GetNode()) }) {
			return true
		}
	}
	return false
}

// Observation returns the report of a device assignment's node about exactly this plan, or nil.
func Observation(st *store.State, p *pb.Plan, s store.Seat) *pb.Observed {
	o := st.Observed[store.NodeOf{Of: cmp.Or(s.GetReportedAs(), store.Observing(p.GetDeployment(), p.GetBeside())), Node: s.GetNode()}].Value
	if o.GetEpoch() != p.GetEpoch() || o.GetDeploymentId() != p.GetDeploymentId() || o.GetIncarnation() != s.GetIncarnation() {
		return nil
	}
	return o
}

// PlanLinks returns the ids of the pairs of nodes that send to each other in a plan: consecutive
// stages, and the members of one stage.
func PlanLinks(p *pb.Plan) (out [][2]string) {
	for i, s := range p.GetStages() {
		if i > 0 && p.Stages[i-1].GetPipeline() == s.GetPipeline() {
			out = append(out, [2]string{p.Stages[i-1].GetNode(), s.GetNode()})
		}
		for k, a := range s.GetMembers() {
			for _, b := range s.Members[:k] {
				out = append(out, [2]string{b.GetNode(), a.GetNode()})
			}
		}
	}
	return out
}

// Before returns the records of a deployment that a conditional write expects to be unchanged.
func Before(st *store.State, name string) store.Before {
	return store.Before{Spec: st.Specs[name], Plan: st.Plans[name], Next: st.Nexts[name]}
}

// PlanNodes returns the names of a plan's nodes.
func PlanNodes(p *pb.Plan) []string { return nodename.Names(view.Nodes(p)) }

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

// IsPaused reports whether a node has unloaded its stages for the PC's owner, or speaks another protocol.
func IsPaused(st *store.State, node string) bool {
	n := st.Nodes[node].Value
	return n.GetPause() != nil && !n.GetPause().GetFinishing() || problems.CompareProtocol(n) != nil
}

// TakesNoWork reports whether a node is paused, is finishing its runs before a pause, or speaks another protocol.
func TakesNoWork(n *pb.NodeRecord) bool {
	return n.GetPause() != nil || problems.CompareProtocol(n) != nil
}

// ListSome lists the first three names and counts the others.
func ListSome(names []string) string { return plaintext.ListAnd(names, 3) }

// MaxMessage is the maximum length, in bytes, of a node's report in a plan or status.
const MaxMessage = 500

// FormatBytes formats a size for people.
func FormatBytes(n uint64) string { return placement.Bytes(n & (1<<63 - 1)).String() }
