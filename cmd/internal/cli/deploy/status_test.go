// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/base/nodename"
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

func TestStatusOfARecordedDeployment(t *testing.T) {
	files := []*pb.RecordedFile{{Id: "a", Name: "clip_l.safetensors"}, {Id: "b", Name: "t5.gguf"}}
	d := &pb.DeploymentStatus{
		Spec: &pb.DeploymentSpec{Recorded: &pb.RecordedModel{Part: "text_encoder", Files: files, BlockNames: []string{"layers.0", "block.0", "block.1"}}},
		Plan: &pb.Plan{Dtype: "bf16", Recorded: &pb.RecordedModel{Part: "text_encoder", Files: files}, Stages: []*pb.Stage{{Blocks: 1}, {FirstBlock: 1, Blocks: 2}}},
	}
	var text strings.Builder
	v := newDeploymentView(d, nil)
	if err := writeDeployments(&text, []deploymentView{v}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"recorded text_encoder of clip_l.safetensors, t5.gguf in bf16\n", "stage 0: layers.0\n", "stage 1: block.0 to block.1\n"} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("no %q in:\n%s", want, &text)
		}
	}
	if got := v.row()[3]; got != "recorded text_encoder" || newDeploymentRow(d, nil).workloadText != got {
		t.Errorf("the lists show the workload %q", got)
	}
}
