// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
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

func TestFailedNodeIsNotDescribedAsLackOfMemory(t *testing.T) {
	for stage, want := range map[string]string{
		"plan": "Does not fit", "copy": "Could not be copied", "load": "Could not be loaded", "device": "Waits for a GPU",
	} {
		fault := &pb.NodeFault{Stage: stage, Node: "attic", Cause: "boom"}
		d := &pb.DeploymentStatus{Spec: &pb.DeploymentSpec{}, Plan: &pb.Plan{Infeasible: "needs 18 MB"}, Fault: fault}
		v := describe(&store.State{}, d, findings{})
		if listed := LoadedModels([]*pb.DeploymentStatus{d})[0].StateText; v.StateText != want || listed != want {
			t.Errorf("%s: the states are %q and %q, want %q", stage, v.StateText, listed, want)
		}
		text := v.Headline + v.Troubles[0].What + v.Troubles[0].Fix
		if stage != "plan" && (strings.Contains(text, "fit") || !strings.Contains(text, "attic: boom")) {
			t.Errorf("%s: the description is %q", stage, text)
		}
	}
}
