// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"slices"

	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/model/parallelsteps"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// schedule returns the steps that run in pairs. It is nil without ParallelSteps.
func (r Request) schedule(sigmas []float32) parallelsteps.Schedule {
	if !r.ParallelSteps {
		return nil
	}
	steps := len(sigmas) - 1
	second := slices.IndexFunc(sigmas, func(sigma float32) bool { return r.Second != nil && float64(sigma) < r.Second.Boundary })
	if second < 0 {
		return parallelsteps.NewSchedule(steps)
	}
	return parallelsteps.NewSchedule(second, steps-second)
}

// usableStages returns the number of pipelines that can take the request's forwards, and of their
// stages. A prompt's forwards stay in one numerics class.
func (r Request) usableStages(p *pb.Plan) (pipelines, stages int) {
	first, pinned := numerics.Class(p, 0, nil)
	usable := map[int]bool{}
	for _, s := range p.GetStages() {
		n := int(s.GetPipeline())
		if class, _ := numerics.Class(p, n, nil); class == first && (pinned == 0 || n < r.forwardsPerStep()) {
			usable[n] = true
			stages++
		}
	}
	return len(usable), stages
}

func (r Request) forwardsPerStep() int {
	if r.NeedsNegative() {
		return 2
	}
	return 1
}

// CanOverlapSteps reports whether a plan computes two steps at once faster than in sequence.
func (r Request) CanOverlapSteps(p *pb.Plan) bool {
	pipelines, stages := r.usableStages(p)
	return stages > pipelines || pipelines >= 2*r.forwardsPerStep()
}

// pairsForecast returns half the time of a pair of steps, in seconds. It returns 0 if the request
// has no pairs, or if the plan forecasts no gain for them.
func (r Request) pairsForecast(p *pb.Plan) float64 {
	if _, pairs := parallelsteps.Rounds(r.Steps); !r.ParallelSteps || pairs == 0 || !r.CanOverlapSteps(p) {
		return 0
	}
	if pipelines, _ := r.usableStages(p); r.NeedsNegative() && pipelines < 2*r.forwardsPerStep() {
		return 0
	}
	return p.GetForecast().GetPairSeconds() / 2
}
