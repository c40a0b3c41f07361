// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package parallelsteps implements the step-parallel Euler sampler, which computes two steps at once.
//
// The first step runs alone, and the others run in pairs. The input of a pair's second step is
// extrapolated with the latest known derivative. Both derivatives are then applied in order. The
// pairs are fixed, so the output depends neither on the number of devices nor on their timing.
//
// The sampler of the commands, the planner and the benchmarks import it. The node pack has the same
// algorithm in comfyui/split_model/sampling/step_pairs.py.
package parallelsteps

import (
	"context"
	"fmt"
	"sync"

	"github.com/distorch/distorch/model/sampling"
)

// Rounds returns the number of steps that run alone, and the number of pairs.
func Rounds(steps int) (single, pairs int) {
	pairs = max(steps-1, 0) / 2
	return steps - 2*pairs, pairs
}

// Schedule holds, for each step, whether it is the first of a pair.
type Schedule []bool

// NewSchedule returns the schedule of models that follow each other, given the steps of each. No
// pair spans two models, because they may take turns on one device.
func NewSchedule(stepsOfModels ...int) (s Schedule) {
	for _, steps := range stepsOfModels {
		for step := range steps {
			s = append(s, step%2 == 1 && step+1 < steps)
		}
	}
	return s
}

// StartsPair reports whether a step runs together with the next one. A nil schedule has no pairs.
func (s Schedule) StartsPair(step int) bool { return step >= 0 && step < len(s) && s[step] }

// Euler is the step-parallel form of [sampling.Euler]. It calls predict from two goroutines at once.
func Euler(ctx context.Context, x []float32, cfg sampling.Config, predict sampling.Predict) error {
	return NewSchedule(len(cfg.Sigmas)-1).Euler(ctx, x, cfg, predict)
}

// Euler samples with the schedule's pairs. With a nil schedule it equals [sampling.Euler].
func (s Schedule) Euler(ctx context.Context, x []float32, cfg sampling.Config, predict sampling.Predict) error {
	var latest prediction
	return sampling.Euler(ctx, x, cfg, func(ctx context.Context, step int, sigma float32, x []float32) (cond, uncond []float32, err error) {
		switch {
		case s.StartsPair(step):
			guess := latest.extrapolate(x, cfg.Sigmas[step+1]-sigma, cfg)
			both, err := predictPair(ctx, predict, step, cfg.Sigmas, [2][]float32{x, guess})
			latest = both[1]
			return both[0].cond, both[0].uncond, err
		case !s.StartsPair(step - 1):
			latest.cond, latest.uncond, err = predict(ctx, step, sigma, x)
		}
		return latest.cond, latest.uncond, err
	})
}

// prediction is the model's derivative for each conditioning.
type prediction struct{ cond, uncond []float32 }

// extrapolate returns x after an Euler step of size dt. The conversions prevent fused multiply-adds.
func (p prediction) extrapolate(x []float32, dt float32, cfg sampling.Config) []float32 {
	out, isGuided := make([]float32, len(x)), cfg.NeedsUncond()
	for i, d := range p.cond {
		if isGuided {
			d = p.uncond[i] + float32((d-p.uncond[i])*float32(cfg.CFG))
		}
		out[i] = x[i] + float32(d*dt)
	}
	return out
}

// predictPair computes a step and the next one at once. The first error cancels the other step.
func predictPair(ctx context.Context, predict sampling.Predict, step int, sigmas []float32, inputs [2][]float32) (out [2]prediction, _ error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wg sync.WaitGroup
	for i, x := range inputs {
		wg.Go(func() {
			cond, uncond, err := predict(ctx, step+i, sigmas[step+i], x)
			switch {
			case err == nil:
				out[i] = prediction{cond, uncond}
			case i == 0:
				cancel(err)
			default:
				cancel(fmt.Errorf("parallel step %d: %w", step+2, err))
			}
		})
	}
	wg.Wait()
	return out, context.Cause(ctx)
}
