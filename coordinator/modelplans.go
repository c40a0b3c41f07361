// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"maps"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// PlansByModel returns the newest plans by model id, sorted by deployment. They must not be modified.
func (c *Coordinator) PlansByModel() map[string][]*pb.Plan {
	st := c.state.Latest()
	if st == nil {
		return nil
	}
	plans := map[string][]*pb.Plan{}
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		plan := st.Plans[name].Value
		plans[plan.GetModel()] = append(plans[plan.GetModel()], plan)
	}
	return plans
}
