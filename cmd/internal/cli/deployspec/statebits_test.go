// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestInvalidStateBitsFlags(t *testing.T) {
	for want, f := range map[string]Flags{
		`--state-bits "8"`: {stateBits: "8"},
		"--kv int8":        {stateBits: "3", kv: "int8"},
		"--split tensor":   {stateBits: "3", split: "tensor"},
	} {
		f.Model, f.workload, f.loraMode = "m", "64x64", "add"
		if _, err := f.Spec("d"); cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestCoordinatorOfAnotherProtocolIsRefused(t *testing.T) {
	older := &pb.PlanResponse{Plan: &pb.Plan{Stages: []*pb.Stage{{}}}}
	if err := CheckFeasible(older, &pb.DeploymentSpec{StateBits: 3}); err == nil || !strings.Contains(err.Error(), "upgrade distorch on the coordinator") {
		t.Errorf("got %v", err)
	}
}
