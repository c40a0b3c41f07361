// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// appendReplicas appends the stages of on-demand replicas to a plan's, as its next pipelines.
func appendReplicas(stages []*pb.Stage, replicas []reconcile.Replica) []*pb.Stage {
	if len(stages) == 0 {
		return nil
	}
	for _, r := range replicas {
		pipeline := stages[len(stages)-1].Pipeline + 1
		for i := range r {
			s := stageToProto(&r[i])
			s.Pipeline, s.OnDemand, s.ReportedAs = pipeline, true, r[i].ReportedAs
			stages = append(stages, s)
		}
	}
	return stages
}

// stagesFromProto converts a stored plan's stages, and separates those of its on-demand replicas.
func stagesFromProto(all []*pb.Stage) (stages []reconcile.Stage, replicas []reconcile.Replica) {
	for i, s := range all {
		if !s.GetOnDemand() {
			stages = append(stages, stageFromProto(s))
			continue
		}
		if len(replicas) == 0 || all[i-1].GetPipeline() != s.GetPipeline() {
			replicas = append(replicas, nil)
		}
		stage := stageFromProto(s)
		stage.ReportedAs = s.GetReportedAs()
		replicas[len(replicas)-1] = append(replicas[len(replicas)-1], stage)
	}
	return stages, replicas
}
