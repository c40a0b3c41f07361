// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy/pool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestDescribePlansUsesTheOperatorsDeployment(t *testing.T) {
	members := []*pb.Member{{NodeName: "a", Address: "10.0.0.1:7802", Device: "cuda:0"}, {NodeName: "b", Address: "[::2]:7802", Device: "cuda:1"}}
	plans := []*pb.Plan{
		{Deployment: "flux", Forecast: &pb.Forecast{StepSeconds: 2}, Stages: []*pb.Stage{{NodeName: "a", Address: "10.0.0.1:7802", Device: "cuda:0", Members: members}}},
		{Deployment: "other", Forecast: &pb.Forecast{StepSeconds: 9}, Stages: []*pb.Stage{{NodeName: "c"}}},
	}
	step, devices := describePlans(plans, "flux")
	if d := cmp.Diff([]pool.Device{{Node: "a", Host: "10.0.0.1", Name: "cuda:0"}, {Node: "b", Host: "::2", Name: "cuda:1"}}, devices); d != "" || step != 2 {
		t.Error(step, d)
	}
}
