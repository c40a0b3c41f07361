// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// sharedByThree runs on a, which has the file, b, which has none, and c, which is gone.
func sharedByThree() *pb.DeploymentStatus {
	return &pb.DeploymentStatus{
		Spec: &pb.DeploymentSpec{Name: "tok"}, Ready: true, Holders: []string{"a"},
		Plan: &pb.Plan{Stages: []*pb.Stage{{Node: "n-a", NodeName: "a", Members: []*pb.Member{
			{Node: "n-a", NodeName: "a"}, {Node: "n-b", NodeName: "b"}, {Node: "n-c", NodeName: "c"},
		}}}},
		Observed: []*pb.Observed{{Node: "n-a", State: pb.Observed_READY}, {Node: "n-b", State: pb.Observed_READY}},
		Faster:   &pb.FasterPlan{Nodes: []string{"b"}},
	}
}

func TestWhoIsGoneHasCopiedNothing(t *testing.T) {
	v := newDeploymentView(sharedByThree(), map[string]string{"n-a": "a", "n-b": "b"})
	if diff := cmp.Diff([]string{"b"}, v.nodesWithoutFile()); diff != "" {
		t.Error(diff)
	}
}

func TestListsOfNodesHaveIDs(t *testing.T) {
	d, names := sharedByThree(), map[string]string{"n-a": "a", "n-b": "b"}
	all := []nodename.On{nodename.Of("a", "n-a"), nodename.Of("b", "n-b"), nodename.Of("c", "n-c")}
	row := newDeploymentRow(d, names)
	for what, diff := range map[string]string{
		"deployments":        cmp.Diff(all, row.PlacedOn),
		"deployments' names": cmp.Diff([]string{"a", "b", "c"}, row.Nodes),
		"a faster plan":      cmp.Diff(all[1:2], newDeploymentView(d, names).Faster.PlacedOn),
	} {
		if diff != "" {
			t.Errorf("%s: %s", what, diff)
		}
	}
}
