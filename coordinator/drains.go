// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"slices"

	"github.com/distorch/distorch/coordinator/internal/readiness"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// unfinishedDrains maps a deployment's id to the ids of the drained nodes that it is leaving.
// A drain is finished once the deployment is ready without these nodes, or is unloaded from
// the model cache.
type unfinishedDrains map[string][]string

// next returns the drains that are unfinished in st. A node that is only being stopped is
// not listed, because its process ends as soon as its stages are gone.
func (d unfinishedDrains) next(st *store.State) unfinishedDrains {
	if len(st.Cordons) == 0 {
		return nil
	}
	out := unfinishedDrains{}
	for name, e := range st.Plans {
		plan, id := e.Value, e.Value.GetDeploymentId()
		if eviction := plan.GetEviction(); eviction != nil && !eviction.GetWaiting() {
			continue // `distorch drain` has reported that nothing runs there
		}
		var nodes []string
		for _, s := range store.Seats(plan) {
			nodes = append(nodes, s.GetNode())
			for _, t := range s.GetTiers() {
				nodes = append(nodes, t.GetNode())
			}
		}
		if ready, _, _ := readiness.Check(st, &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: plan}); !ready {
			nodes = append(nodes, d[id]...)
		}
		nodes = slices.DeleteFunc(nodes, func(node string) bool {
			return !st.Cordons[node].Value.GetDrain() || st.Nodes[node].Value.GetStopping()
		})
		if slices.Sort(nodes); len(nodes) > 0 {
			out[id] = slices.Compact(nodes)
		}
	}
	return out
}
