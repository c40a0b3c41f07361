// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// The parts of Control, Forwards and LoRAs in which the fakes do nothing. Tests of these parts replace the methods.

var errNoState = errors.New("the fake cluster has no state")

func (*cluster) Hold(context.Context, string, string, bool) (func(), error) { return func() {}, nil }
func (*cluster) EndRun(string, string)                                      {}
func (*cluster) CopyProgress(string) string                                 { return "" }
func (*cluster) PlanningInputs(*store.State) reconcile.Snapshot             { return reconcile.Snapshot{} }
func (*cluster) LastUsed(*store.State, string) int64                        { return 0 }
func (*cluster) Activity() *activity.Tracker                                { return activity.NewTracker(nil) }
func (*cluster) MeasuredTimes(*pb.Plan) map[int]endpoint.PipelineTimes      { return nil }

func (*cluster) Free(context.Context, coordinator.FreeRequest) (coordinator.FreeResult, error) {
	return coordinator.FreeResult{}, nil
}

func (c *cluster) CheckFile(ctx context.Context, _, name, since string) (coordinator.ModelCheck, error) {
	return c.CheckModel(ctx, name, since)
}

func (*cluster) FileTensorRange(context.Context, *pb.ReadTensorRequest) ([]byte, error) {
	return nil, fail(CodeNotFound, "no range")
}

func (*cluster) CreateToken(context.Context, *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	return nil, errNoStore
}

func (*cluster) RevokeToken(context.Context, *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error) {
	return nil, errNoStore
}

func (*cluster) State(context.Context) (*store.State, <-chan struct{}, error) {
	return &store.State{}, nil, nil
}

func (*cluster) NodeUsage(context.Context, *pb.NodeRecord) (*pb.NodeUsage, error) {
	return nil, errNoState
}

func (*cluster) Cordon(context.Context, *pb.CordonRequest) (*pb.CordonResponse, error) {
	return nil, errNoState
}

func (*cluster) RemoveNode(context.Context, *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	return nil, errNoState
}

func (*cluster) RecordSpec(context.Context, *pb.DeploymentSpec, coordinator.Recordings) (*pb.DeploymentSpec, error) {
	return nil, fail(CodeBadRequest, "this coordinator accepts no recorded graphs")
}

func (*cluster) Deployment(context.Context, string) (endpoint.Deployment, error) {
	return endpoint.Deployment{}, fail(CodeNotFound, "no deployment")
}

func (*brought) Pin([]string) func()                                                           { return func() {} }
func (*brought) Trim(context.Context, string, []string) error                                  { return nil }
func (*brought) Prepare(context.Context, string, bool, []string, func(string) (string, error)) {}

func (*brought) Keep(string, string, func(string) (string, error)) (string, error) {
	return "", fail(CodeBadRequest, "this coordinator accepts no files from clients")
}
