// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/sampler"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestParallelStepsWarningNamesTheObjective(t *testing.T) {
	d := &pb.DeploymentStatus{Spec: &pb.DeploymentSpec{Name: "flux", ModelName: "dev"}, Plan: &pb.Plan{Stages: []*pb.Stage{{}}}}
	for cfg, want := range map[float64]string{1: "--objective pair", 3: "--objective throughput"} {
		if got := parallelStepsWarning(sampler.Request{Steps: 20, CFG: cfg, ParallelSteps: true}, d); !strings.Contains(got, want) {
			t.Errorf("cfg %g: %q lacks %q", cfg, got, want)
		}
	}
}
