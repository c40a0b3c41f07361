// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallelsteps

import (
	"context"
	"errors"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/model/sampling"
)

func linearSigmas(steps int) (sigmas []float32) {
	for i := range steps + 1 {
		sigmas = append(sigmas, 1-float32(i)/float32(steps))
	}
	return sigmas
}

func TestEulerFollowsItsDefinitionInTheTimeOfItsRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for steps, rounds := range map[int]int{1: 1, 2: 2, 3: 2, 8: 5, 20: 11} {
			for _, scale := range []float32{1, 2} {
				sigmas := linearSigmas(steps)
				derivative := func(x float32, i int) float32 { return sigmas[i] + scale*(x*x-sigmas[i]) }
				want, d, dt := float32(0.9), float32(0), -1/float32(steps)
				for i := 0; i < steps; i++ {
					guess := want + d*dt
					d = derivative(want, i)
					if want += d * dt; i > 0 && i+1 < steps {
						i++
						d = derivative(guess, i)
						want += d * dt
					}
				}
				x, began := []float32{0.9}, time.Now()
				err := Euler(t.Context(), x, sampling.Config{Sigmas: sigmas, CFG: float64(scale)}, func(_ context.Context, _ int, sigma float32, x []float32) ([]float32, []float32, error) {
					time.Sleep(time.Second)
					return []float32{x[0] * x[0]}, []float32{sigma}, nil
				})
				if err != nil || math.Abs(float64(x[0]-want)) > 1e-6 {
					t.Errorf("%d steps, cfg %g: got %g and %v, want %g", steps, scale, x[0], err, want)
				}
				if single, pairs := Rounds(steps); single+pairs != rounds || time.Since(began) != time.Duration(rounds)*time.Second {
					t.Errorf("%d steps: %d+%d rounds in %v, want %d", steps, single, pairs, time.Since(began), rounds)
				}
			}
		}
	})
}

func TestAnErrorCancelsTheOtherStep(t *testing.T) {
	lost := errors.New("lost")
	for _, failing := range []int{1, 2} {
		err := Euler(t.Context(), []float32{1}, sampling.Config{Sigmas: linearSigmas(3), CFG: 1}, func(ctx context.Context, step int, _ float32, x []float32) ([]float32, []float32, error) {
			if step == failing {
				return nil, nil, lost
			}
			if step > 0 {
				<-ctx.Done()
			}
			return slices.Clone(x), nil, ctx.Err()
		})
		if !errors.Is(err, lost) {
			t.Errorf("step %d failed: got %v", failing, err)
		}
	}
}
