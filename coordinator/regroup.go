// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// regrouped returns a copy of a client's spec that switches between a group of devices and a replica
// on each, or nil if the spec suits the run that begins. It searches for plans only if it might switch.
func (ac *acquirer) regrouped(ctx context.Context, a *acquisition, spec *pb.DeploymentSpec) *pb.DeploymentSpec {
	isShared := ac.cache.RecordUse(a.st, spec, clientOf(ctx), time.Now())
	if a.Demand == nil || spec.GetSplit() != "" || spec.GetKv() != "" || spec.GetWith() != "" || spec.GetRebalance() == reconcile.RebalanceNever {
		return nil
	}
	d := ac.cache.LargestDemand(spec, a.Demand, time.Now())
	stored := a.st.Plans[spec.Name].Value
	plan := convert.PlanFromProto(spec.Name, stored)
	hasNoGroup := plan.DeploymentID == spec.Id && (len(plan.Stages) > 0 && !plan.IsGrouped() || stored.GetEviction().GetInRam() != nil)
	if spec.PrefersReplicas && d.AnyClass || !spec.PrefersReplicas && (d.Ready < 2 || hasNoGroup) {
		return nil
	}
	out := proto.CloneOf(spec)
	out.Objective = specs.Objective(a.st.Models[spec.Model].Value, spec)
	out.PrefersReplicas = reconcile.PrefersReplicas(ac.snapshots.snapshot(a.st), ac.snapshots.specForPlanning(a.st, spec.Name, out), d, int(a.Demand.GetReady()), isShared)
	if out.PrefersReplicas == spec.PrefersReplicas {
		return nil
	}
	return out
}
