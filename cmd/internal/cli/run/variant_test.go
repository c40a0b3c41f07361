// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/quality"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// crowdedCluster runs the deployment d at 1 s per step. Any other name gets the plan beside.
type crowdedCluster struct {
	pb.ControlClient
	beside *pb.Plan
	specs  map[string]*pb.DeploymentSpec
}

func planOfSeconds(step float64) *pb.Plan {
	return &pb.Plan{Stages: []*pb.Stage{{}}, StateBits: 3, Forecast: &pb.Forecast{StepSeconds: step, ForwardSeconds: step}}
}

func (c *crowdedCluster) Plan(_ context.Context, r *pb.PlanRequest, _ ...grpc.CallOption) (*pb.PlanResponse, error) {
	if r.Spec.Name == "d" {
		return &pb.PlanResponse{Protocol: protocol.Version, Plan: planOfSeconds(1)}, nil
	}
	return &pb.PlanResponse{Protocol: protocol.Version, Plan: c.beside}, nil
}

func (c *crowdedCluster) Deploy(ctx context.Context, r *pb.DeployRequest, _ ...grpc.CallOption) (*pb.DeployResponse, error) {
	if ctx.Err() == nil {
		c.specs[r.Spec.Name] = proto.CloneOf(r.Spec)
	}
	return &pb.DeployResponse{Spec: r.Spec}, ctx.Err()
}

func (c *crowdedCluster) Undeploy(ctx context.Context, r *pb.UndeployRequest, _ ...grpc.CallOption) (*pb.UndeployResponse, error) {
	if ctx.Err() == nil {
		delete(c.specs, r.Name)
	}
	return &pb.UndeployResponse{}, ctx.Err()
}

func (c *crowdedCluster) Status(_ context.Context, r *pb.StatusRequest, _ ...grpc.CallOption) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Deployments: []*pb.DeploymentStatus{{Spec: c.specs[r.Name], Ready: true}}}, nil
}

func TestVariantIsUndoneAfterAnInterrupt(t *testing.T) {
	for name, tc := range map[string]struct {
		beside             *pb.Plan
		isCached, replaces bool
	}{
		"two copies fit":     {beside: planOfSeconds(1)},
		"the copy is slower": {beside: planOfSeconds(1.5), replaces: true},
		"without --in-place": {beside: planOfSeconds(1.5)},
		"one copy fits":      {beside: &pb.Plan{Infeasible: "9 GB short"}, replaces: true},
		"a cache entry":      {beside: planOfSeconds(1.5), isCached: true},
	} {
		original := &pb.DeploymentSpec{Name: "d", Kv: "int8"}
		c := &crowdedCluster{beside: tc.beside, specs: map[string]*pb.DeploymentSpec{"d": original}}
		o := &cmdutil.Client{Conn: &client.Conn{Control: c}, Timeout: time.Minute}
		v := &variants{client: o, progress: output.NewProgress(io.Discard), original: proto.CloneOf(original), isCached: tc.isCached, mayChangeOutput: tc.replaces}
		ctx, interrupt := context.WithCancel(t.Context())
		err := v.use(ctx, specFor(original, quality.Rendering{StateBits: 3}, sampler.Request{}), func(spec *pb.DeploymentSpec) error {
			if got := c.specs[spec.Name]; got.StateBits != 3 || got.Kv != "" || (spec.Name == "d") != tc.replaces {
				t.Errorf("%s: the variant is %v", name, got)
			}
			interrupt()
			return ctx.Err()
		})
		if !errors.Is(err, context.Canceled) || len(c.specs) != 1 || !proto.Equal(c.specs["d"], original) {
			t.Errorf("%s: %v leaves %v", name, err, c.specs)
		}
	}
}

func TestVariantNeedsPermissionToChangeTheOutput(t *testing.T) {
	original := &pb.DeploymentSpec{Name: "d"}
	c := &crowdedCluster{beside: &pb.Plan{Infeasible: "9 GB short"}, specs: map[string]*pb.DeploymentSpec{}}
	o := &cmdutil.Client{Conn: &client.Conn{Control: c}, Timeout: time.Minute}
	v := &variants{client: o, progress: output.NewProgress(io.Discard), original: original}
	err := v.use(t.Context(), specFor(original, quality.Rendering{StateBits: 3}, sampler.Request{}), func(*pb.DeploymentSpec) error { return nil })
	if err == nil || !strings.Contains(err.Error(), "--in-place") || len(c.specs) != 0 {
		t.Errorf("got the error %v and the specs %v", err, c.specs)
	}
}
