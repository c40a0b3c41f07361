// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"fmt"
	"slices"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestRedeployKeepsEachLoRAOnItsModel(t *testing.T) {
	d := &pb.DeploymentStatus{
		Spec: &pb.DeploymentSpec{Loras: []*pb.LoRA{{Id: "1", Name: "style", Strength: 2}}},
		Second: &pb.DeploymentStatus{
			Spec:         &pb.DeploymentSpec{Loras: []*pb.LoRA{{Id: "1", Name: "style", Strength: 1}, {Id: "2", Name: "detail", Strength: 1}, {Id: "4", Brought: true}}},
			Replacements: map[string]string{"2": "3"},
		},
	}
	var got []string
	for _, l := range SpecForRedeploy(d).Loras {
		got = append(got, fmt.Sprintf("%s %s %g", l.Id, l.Name, l.Strength))
	}
	if want := []string{"1 style@high 2", "1 style@low 1", "3 detail@low 1"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
