// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Taken returns the bytes that deployments use of each device of a node. Memory that the models of
// a pair use in turn counts once.
func Taken(node string, all []*pb.DeploymentStatus) map[string]uint64 {
	return reconcile.Taken(node, plansOf(all)...)
}

func plansOf(all []*pb.DeploymentStatus) (plans []*reconcile.Plan) {
	for _, d := range all {
		p := convert.PlanFromProto(d.GetPlan().GetDeployment(), d.GetPlan())
		plans = append(plans, &p)
	}
	return plans
}
