// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// regrouped returns a copy of a client's spec that switches between a group of devices and a replica
// on each, or nil if the spec suits the run that begins. It searches for plans only if it might switch.
// It returns an unchanged copy if the deployment must be placed again to leave a slowed GPU.
func (ac *acquirer) regrouped(ctx context.Context, a *acquisition, spec *pb.DeploymentSpec) *pb.DeploymentSpec {
	isShared := ac.cache.RecordUse(a.st, spec, clientOf(ctx), time.Now())
	if a.Demand != nil && ac.shouldLeaveSlowedGPU(a, spec) {
		return proto.CloneOf(spec)
	}
	if a.Demand == nil || spec.GetSplit() != "" || spec.GetKv() != "" || spec.GetRebalance() == reconcile.RebalanceNever {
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
	wanted := ac.snapshots.specForPlanning(a.st, spec.Name, out)
	wanted.HasSlowGroup = plan.IsGrouped() && slices.ContainsFunc(ac.statuses.stats.stageStats(ctx, stored), func(s *pb.StageStats) bool {
		return slices.ContainsFunc(s.GetMembers(), (*pb.MemberStats).GetTooSlow)
	})
	out.PrefersReplicas = reconcile.PrefersReplicas(ac.snapshots.snapshot(a.st), wanted, d, int(a.Demand.GetReady()), isShared)
	if out.PrefersReplicas == spec.PrefersReplicas {
		return nil
	}
	return out
}

// shouldLeaveSlowedGPU reports whether a deployment must be placed again before a run begins. A queue leaves the
// rebalancer no gap between images, so it moves only to plans with bit-identical output.
func (ac *acquirer) shouldLeaveSlowedGPU(a *acquisition, spec *pb.DeploymentSpec) bool {
	if next := a.st.Nexts[spec.Name].Value; next != nil && next.GetNumerics() == a.st.Plans[spec.Name].Value.GetNumerics() {
		return false
	}
	return slices.ContainsFunc(nonEmpty(spec.Name, spec.Second), func(name string) bool {
		return rebalance.MayBeSlowed(a.st, name) && reconcile.ShouldLeaveSlowedGPU(ac.snapshots.snapshot(a.st), name)
	})
}
