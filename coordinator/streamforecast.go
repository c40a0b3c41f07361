// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"encoding/json"

	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// forecastStream answers a request for the plan of a stream, given its completed spec. If the stream does not
// fit, the response has only a plan with the reason.
func (pr *proposer) forecastStream(ctx context.Context, spec *pb.DeploymentSpec, o *pb.StreamPlanOptions) (*pb.PlanResponse, error) {
	st, err := pr.reader.read(ctx) // completing the spec may have found new files
	if err != nil {
		return nil, err
	}
	r := reconcile.StreamRequest{Model: pr.snapshots.specForPlanning(st, "", spec), Steps: int(o.GetSteps()), Standby: o.GetStandby()}
	if o.GetDecoder() != "" {
		if r.Decoder.Model, err = resolveModel(st, kindModel, o.GetDecoder()); err != nil {
			return nil, toStatus(err)
		}
	}
	report, err := reconcile.ForecastStream(pr.snapshots.snapshot(st), r)
	if reconcile.Infeasible(err) {
		return &pb.PlanResponse{Plan: &pb.Plan{Infeasible: err.Error()}}, nil
	}
	if err != nil {
		return nil, toStatus(&InvalidError{err})
	}
	text, err := json.Marshal(report)
	return &pb.PlanResponse{Stream: text}, toStatus(err)
}
