// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/model/parallelsteps"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// parallelStepsWarning returns why --parallel-steps saves no time with a deployment, or "".
func parallelStepsWarning(r sampler.Request, d *pb.DeploymentStatus) string {
	if !r.ParallelSteps {
		return ""
	}
	if _, pairs := parallelsteps.Rounds(r.Steps); pairs == 0 {
		return "--parallel-steps has no effect with fewer than 3 steps"
	}
	if len(d.GetPlan().GetStages()) == 0 || r.CanOverlapSteps(d.GetPlan()) {
		return ""
	}
	spec, replicas := view.WholeSpec(d), "two"
	spec.Objective = string(placement.ObjectivePair)
	if r.NeedsNegative() {
		spec.Objective, replicas = string(placement.ObjectiveThroughput), "four"
	}
	warning := "--parallel-steps gains little or no time, because deployment " + spec.Name + " does not have " + replicas + " replicas of one numerics class"
	if spec.Objective == d.GetPlan().GetObjective() {
		return warning
	}
	return warning + "; to ask for replicas, run: " + deployCommand(spec, "")
}
