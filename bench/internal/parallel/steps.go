// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/models/parallelsteps"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// The sampler's model is narrow, so that 20 steps are quick. It has all of FLUX.1's blocks, because
// their number decides how much smaller a latent is than the data of an exchange.
const (
	deepFlux                = "FLUX-deep"
	deepHidden, deepHeads   = 512, 4
	deepDouble, deepSingle  = 19, 38
	deepPixels              = 128
	deepText, deepTextWidth = 256, 64

	samplerSteps     = 20
	maxSamplerRounds = 3
	// samplerSlowdown divides [linkBench.rate]. Two-bit codes, a sixteenth of K and V, then take
	// as long on the link as one agent takes for the whole forward.
	samplerSlowdown = 16 * 2 / linksBusy
)

// writeDeepFlux writes the model of [linkBench.parallelSteps].
func writeDeepFlux(dir string) (linkModel, error) {
	f := synthetic.Flux(deepHidden, deepHeads, deepDouble, deepSingle)
	f.Context, f.Vector = deepTextWidth, deepTextWidth
	m := f.Build(arch.Options{})
	l := linkModel{name: deepFlux, file: "flux-deep.safetensors", workload: fmt.Sprintf("%dx%[1]d,tokens=%d", deepPixels, deepText)}
	dims, err := m.Request(map[string]int64{"batch": 1, "text_tokens": deepText, "width": deepPixels, "height": deepPixels})
	if err != nil {
		return l, err
	}
	if l.program, err = graph.Specialise(m, dims, tensor.BF16); err != nil {
		return l, err
	}
	return l, weights.Write(filepath.Join(dir, l.file), weights.Entries(m, func(string) tensor.DType { return tensor.BF16 }))
}

// parallelSteps compares `distorch run --parallel-steps` on two agents, over a link that is too slow
// for any exchange, with the exact sampler on one agent whose link has no limit.
func (b *linkBench) parallelSteps(ctx context.Context) (err error) {
	conditioning := filepath.Join(b.Dir, "deep-conditioning.safetensors")
	if err := weights.Write(conditioning, []safetensors.Entry{
		{Name: "context", DType: tensor.F32, Shape: tensor.Shape{1, deepText, deepTextWidth}},
		{Name: "y", DType: tensor.F32, Shape: tensor.Shape{1, deepTextWidth}},
	}); err != nil {
		return err
	}
	rate, err := b.rate(ctx)
	if err != nil {
		return err
	}
	rate /= samplerSlowdown
	defer func() { err = errors.Join(err, b.limit(0)) }()
	if err := errors.Join(b.limit(rate), b.measure(ctx)); err != nil {
		return err
	}
	if _, err := b.deploy(ctx, "both", "--objective", "pair"); err != nil {
		return err
	}
	parallel := []string{"both", "--conditioning", conditioning, "--parallel-steps"}
	exact := []string{"a", "--conditioning", conditioning}
	const warmUpSteps = 5
	two, twoErr := b.sample(ctx, rate, warmUpSteps, parallel...)
	one, oneErr := b.sample(ctx, 0, warmUpSteps, append(exact, "--parallel-steps")...)
	if err := errors.Join(twoErr, oneErr); err != nil {
		return err
	}
	if one.Digest != two.Digest {
		return fmt.Errorf("one agent gave the digest %s, and two gave %s", one.Digest, two.Digest)
	}
	var together, alone []time.Duration
	for range min(b.Rounds, maxSamplerRounds) {
		two, twoErr := b.sample(ctx, rate, samplerSteps, parallel...)
		one, oneErr := b.sample(ctx, 0, samplerSteps, exact...)
		if err := errors.Join(twoErr, oneErr); err != nil {
			return err
		}
		together, alone = append(together, two.duration()), append(alone, one.duration())
	}
	single, pairs := parallelsteps.Rounds(samplerSteps)
	b.Figure("step-parallel sampler on two agents ÷ one agent", harness.MedianRatio(together, alone), harness.Target{Want: 1.7},
		"%s, %s; %d steps in %d rounds; %d blocks of width %d, %d image and %d text tokens; %.3g Mbit/s, where 2-bit codes take a whole forward",
		harness.Seconds(harness.Median(together)), harness.Seconds(harness.Median(alone)), samplerSteps, single+pairs, deepDouble+deepSingle, deepHidden,
		deepPixels*deepPixels/256, deepText, float64(rate)/1e6)
	forecast := two.Plan.Forecast
	b.forecast("step-parallel sampler", planner.ParallelStepsSeconds(samplerSteps, forecast.Forward, forecast.Pair), together)
	return nil
}

// sampledImage is a part of the output of `distorch run`.
type sampledImage struct {
	Steps  []float64 `json:"steps_seconds"`
	Digest string    `json:"digest"`
	Plan   struct {
		Forecast struct {
			Forward float64 `json:"forward_seconds"`
			Pair    float64 `json:"pair_seconds"`
		} `json:"forecast"`
	} `json:"plan"`
}

func (s sampledImage) duration() (sum time.Duration) {
	for _, step := range s.Steps {
		sum += time.Duration(step * float64(time.Second))
	}
	return sum
}

// sample limits the links, and then generates an image with `distorch run`.
func (b *linkBench) sample(ctx context.Context, bitsPerSecond uint64, steps int, args ...string) (sampledImage, error) {
	var images [1]sampledImage
	if err := b.limit(bitsPerSecond); err != nil {
		return images[0], err
	}
	err := b.c.Query(ctx, &images, append([]string{"run", "--steps", strconv.Itoa(steps)}, args...)...)
	return images[0], err
}
