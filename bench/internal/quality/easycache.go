// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"context"
	"math"
	"slices"

	"github.com/distorch/distorch/model/sampling"
)

// The fractions of a schedule between which EasyCache may skip steps. They are ComfyUI's defaults.
const easyCacheStart, easyCacheEnd = 0.15, 0.95

// easyCache is the EasyCache algorithm, as a baseline. It estimates the relative change of the model's
// output from the change of its input. While the sum of these estimates is below a threshold, it adds the
// last difference between output and input to the new input instead of calling the model.
type easyCache struct {
	threshold float64
	forwards  int // calls of the model
}

// euler is sampling.Euler with the cache.
func (c *easyCache) euler(ctx context.Context, x []float32, cfg sampling.Config, predict sampling.Predict) error {
	var lastIn, lastOut []float32
	gain, drift, zeros := math.Inf(1), 0.0, make([]float32, len(x))
	return sampling.Euler(ctx, x, cfg, func(ctx context.Context, step int, sigma float32, in []float32) ([]float32, []float32, error) {
		progress := float64(step) / float64(len(cfg.Sigmas)-1)
		isActive := easyCacheStart <= progress && progress < easyCacheEnd
		if isActive {
			if drift += gain * distanceL1(in, lastIn) / distanceL1(lastOut, zeros); drift < c.threshold {
				out := make([]float32, len(in))
				for i := range out {
					out[i] = in[i] + lastOut[i] - lastIn[i]
				}
				return out, nil, nil
			}
		}
		out, _, err := predict(ctx, step, sigma, in)
		if err != nil {
			return nil, nil, err
		}
		if isActive {
			gain = distanceL1(out, lastOut) / distanceL1(in, lastIn)
		}
		lastIn, lastOut, drift = slices.Clone(in), out, 0
		c.forwards++
		return out, nil, nil
	})
}

func distanceL1(a, b []float32) (sum float64) {
	for i := range a {
		sum += math.Abs(float64(a[i] - b[i]))
	}
	return sum
}

// budgetedEasyCache chooses EasyCache's threshold for each image, so that all have the same speed-up. With
// one threshold, some images would skip no step, and their infinite PSNR would dominate the mean.
type budgetedEasyCache struct {
	budget   int // forwards per image
	forwards int // of the chosen attempts, over all images
}

// euler bisects the threshold's logarithm. If no threshold meets the budget exactly, it keeps the last
// attempt.
func (b *budgetedEasyCache) euler(ctx context.Context, x []float32, cfg sampling.Config, predict sampling.Predict) error {
	const maxAttempts = 10
	noise, low, high := slices.Clone(x), 0.02, 2.0
	var c easyCache
	for attempt := 0; attempt < maxAttempts && c.forwards != b.budget; attempt++ {
		c = easyCache{threshold: math.Sqrt(low * high)}
		copy(x, noise)
		if err := c.euler(ctx, x, cfg, predict); err != nil {
			return err
		}
		if c.forwards > b.budget {
			low = c.threshold
		} else {
			high = c.threshold
		}
	}
	b.forwards += c.forwards
	return nil
}
