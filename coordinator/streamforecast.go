// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"encoding/json"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement/planner/header"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// forecastStream plans a stream with the defaults that starting it would use. It modifies spec. If the stream
// does not fit, the response has only a plan with the reason.
func (pr *proposer) forecastStream(ctx context.Context, st *store.State, spec *pb.DeploymentSpec, o *pb.StreamPlanOptions) (_ *pb.PlanResponse, err error) {
	st, explain, err := pr.scanStreamFiles(ctx, st, spec.Model, o.Decoder, spec.Loras)
	defer func() { explain(err) }()
	if err != nil {
		return nil, err
	}
	if spec.Model, err = resolveModel(st, kindModel, spec.Model); err != nil {
		return nil, err
	}
	spec.ModelName = modelfiles.Names(st)[spec.Model]
	model, _, err := describeCausalModel(st, spec)
	if err != nil {
		return nil, err
	}
	words := model.Workload
	words["width"], words["height"] = cmp.Or(words["width"], header.CausalWidth), cmp.Or(words["height"], header.CausalHeight)
	if spec.Workload = (&pb.Workload{Dims: words}); model.IsDemo {
		spec.Dtype = cmp.Or(spec.Dtype, "f32")
	}
	r := reconcile.StreamRequest{Steps: int(o.Steps), Standby: o.Standby}
	// If no decoder is named or found, the forecast assumes the published one.
	if r.Decoder.Model, err = findDecoder(st, o.Decoder, model); err != nil && o.Decoder != "" {
		return nil, err
	}
	if spec, _, err = pr.propose(st, spec); err != nil {
		return nil, err
	}
	r.Model = pr.snapshots.specForPlanning(st, "", spec)
	report, err := reconcile.ForecastStream(pr.snapshots.snapshot(st), r)
	if reconcile.Infeasible(err) {
		return &pb.PlanResponse{Plan: &pb.Plan{Infeasible: err.Error()}}, nil
	}
	if err != nil {
		return nil, &InvalidError{err}
	}
	text, err := json.Marshal(report)
	return &pb.PlanResponse{Stream: text}, err
}
