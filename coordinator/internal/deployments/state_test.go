// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestFailedReplicaDoesNotFailDeployment(t *testing.T) {
	plan := &pb.Plan{Epoch: 2, Stages: []*pb.Stage{
		{Node: "a"},
		{Node: "b", Pipeline: 1, OnDemand: true},
		{Node: "a", Pipeline: 2, OnDemand: true, ReportedAs: "d~cuda:1"},
	}}
	for node, want := range map[string]string{"a": Failed, "b": Loading} {
		failure := &pb.Observed{Node: node, Epoch: 2, State: pb.Observed_FAILED}
		if got := StateOf(&pb.DeploymentStatus{Spec: &pb.DeploymentSpec{}, Plan: plan, Observed: []*pb.Observed{failure}}); got != want {
			t.Errorf("node %s failed: the state is %s, want %s", node, got, want)
		}
	}
}
