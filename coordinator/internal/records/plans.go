// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package records

import (
	"slices"

	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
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
	o := st.Observed[store.NodeOf{Of: store.Observing(p.GetDeployment(), p.GetBeside()), Node: s.GetNode()}].Value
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
