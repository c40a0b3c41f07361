// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/model/sampling"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Second is the other model of a pair, whose steps are those below a noise level.
type Second struct {
	Deployment string
	Boundary   float64 // the lowest noise level of the first model
	LoRAs      []LoRA
}

// Part holds the statistics of one model's steps of an image.
type Part struct {
	Plan     *pb.Plan // of the newest answer
	Numerics string   // the sentence, with what changed on the way
	Forwards int
	Time     Time
	PerNode  map[string]Time  // by node name; hops are between nodes and not counted here
	Computed map[string]int   // forwards that a node had a part in
	Stages   []*pb.StageStats // what the stages counted, in order
}

// After is the part of a pair's second model.
type After struct {
	Part
	Step int // its first one, from 1
}

func (s *session) part() Part {
	return Part{Plan: s.plan, Numerics: s.numerics, Forwards: s.forwards, Time: s.time, PerNode: s.stages, Computed: s.computed}
}

// withSecond wraps predict to use the second model for its steps. Its run begins with the first of
// them, when the first model is done: where they share a device, it is the second
// one's then. end ends it.
func (s *session) withSecond(predict sampling.Predict, result *Result) (_ sampling.Predict, end func(context.Context) error) {
	second := s.request.Second
	if second == nil {
		return predict, func(context.Context) error { return nil }
	}
	var other *session
	end = func(ctx context.Context) (err error) {
		if other == nil {
			return nil
		}
		result.After.Part = other.part()
		if result.After.Stages, err = other.end(ctx); err != nil {
			return fmt.Errorf("deployment %s: %w", second.Deployment, err)
		}
		return nil
	}
	return func(ctx context.Context, step int, sigma float32, x []float32) ([]float32, []float32, error) {
		if float64(sigma) >= second.Boundary {
			return predict(ctx, step, sigma, x)
		}
		if other == nil {
			r := s.request
			r.Deployment, r.LoRAs = second.Deployment, second.LoRAs
			begun, err := begin(ctx, s.endpoint, r, s.levels)
			if err != nil {
				return nil, nil, err
			}
			begun.sigmas = s.sigmas
			other, result.After = begun, &After{Part: Part{Plan: begun.first().plan}, Step: step + 1}
			if err := other.condition(ctx); err != nil {
				return nil, nil, err
			}
		}
		return other.predict(ctx, step, sigma, x)
	}, end
}
