// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/parallelsteps"
	"github.com/distorch/distorch/model/sampling"
)

// demoComparison is a set of methods that are compared with the exact images at one number of steps.
type demoComparison struct {
	steps int
	// forwards is the budget of the baselines. It is the number of rounds of the step-parallel sampler. For
	// the codec it is steps ÷ 1.71, its ideal speed-up on two PCs, rounded up in the baselines' favour.
	forwards       int
	codec, sampler bool
	minPSNR        map[int]float64 // targets in dB, by state bits
}

// MeasureDemo measures how far each method that changes the output moves the demo model's images.
// Prompts are empty, because a prompt almost determines this model's image.
func MeasureDemo(ctx context.Context, o *harness.Options, r *harness.Report) error {
	m, err := demoVariant{}.open(ctx, o.Threads)
	if err != nil {
		return err
	}
	defer m.chain.Close()
	seeds := 64
	if o.Small {
		seeds = 4
	}
	for _, c := range []demoComparison{
		{steps: 4, forwards: 3, codec: true, minPSNR: map[int]float64{4: 44}},
		{steps: 8, forwards: 5, codec: true, sampler: true},
		{steps: 20, forwards: 11, sampler: true},
	} {
		if !o.Parts.MatchString(fmt.Sprintf("%d steps", c.steps)) {
			continue
		}
		q := demoQuality{demoComparison: c, Report: r}
		if q.exact, err = sampleDemo(ctx, m, sampling.Euler, c.steps, seeds); err != nil {
			return err
		}
		if err := q.compareVariants(ctx, o.Threads); err != nil {
			return err
		}
		if err := q.compareSamplers(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

// demoQuality runs a comparison.
type demoQuality struct {
	demoComparison
	*harness.Report
	exact [][]float32 // latents, by seed
}

// compareVariants reports the coded state and the quantised weights.
func (q *demoQuality) compareVariants(ctx context.Context, threads int) error {
	for _, v := range []struct {
		name string
		demoVariant
	}{
		{"state in 2 bits", demoVariant{stateBits: 2}},
		{"state in 3 bits", demoVariant{stateBits: 3}},
		{"state in 4 bits", demoVariant{stateBits: 4}},
		{"fp8 weights", demoVariant{round: roundToFP8}},
		{"4-bit weights", demoVariant{round: roundToInt4}},
	} {
		if v.stateBits > 0 && !q.codec {
			continue
		}
		m, err := v.open(ctx, threads)
		if err != nil {
			return err
		}
		latents, err := sampleDemo(ctx, m, sampling.Euler, q.steps, len(q.exact))
		m.chain.Close()
		if err != nil {
			return err
		}
		q.reportPSNR(v.name, latents, q.minPSNR[v.stateBits], "")
	}
	return nil
}

// compareSamplers reports fewer steps, EasyCache and the step-parallel sampler.
func (q *demoQuality) compareSamplers(ctx context.Context, m *demoModel) error {
	const minAdvantage = 3 // dB, of the step-parallel sampler over fewer steps
	seeds := len(q.exact)
	speedUp := func(forwards int) string {
		return fmt.Sprintf("; ideal speed-up %.2f", float64(seeds*q.steps)/float64(forwards))
	}
	latents, err := sampleDemo(ctx, m, sampling.Euler, q.forwards, seeds)
	if err != nil {
		return err
	}
	fewer := q.reportPSNR(fmt.Sprintf("only %d steps", q.forwards), latents, 0, speedUp(seeds*q.forwards))
	cache := budgetedEasyCache{budget: q.forwards}
	if latents, err = sampleDemo(ctx, m, cache.euler, q.steps, seeds); err != nil {
		return err
	}
	q.reportPSNR("EasyCache", latents, 0, speedUp(cache.forwards))
	if !q.sampler {
		return nil
	}
	if latents, err = sampleDemo(ctx, m, parallelsteps.Euler, q.steps, seeds); err != nil {
		return err
	}
	single, pairs := parallelsteps.Rounds(q.steps)
	q.reportPSNR("step-parallel sampler", latents, fewer+minAdvantage, speedUp(seeds*(single+pairs)))
	return nil
}

// reportPSNR reports and returns the mean PSNR of a method's images. A minimum of 0 means no target.
func (q *demoQuality) reportPSNR(method string, latents [][]float32, minimum float64, detail string) (mean float64) {
	each, n := make([]float64, len(latents)), float64(len(latents))
	for i := range latents {
		each[i] = demoPSNR(latents[i], q.exact[i])
		mean += each[i] / n
	}
	variance, goal := 0.0, ""
	for _, x := range each {
		variance += (x - mean) * (x - mean) / (n - 1)
	}
	if minimum > 0 {
		goal = harness.Verdict(fmt.Sprintf("≥ %.3g dB", minimum), mean >= minimum)
	}
	q.Row(fmt.Sprintf("PSNR at %d steps: %s", q.steps, method), fmt.Sprintf("%.1f dB", mean), goal,
		"%d seeds, standard error %.1f dB, worst %.1f dB%s", len(each), math.Sqrt(variance/n), slices.Min(each), detail)
	return mean
}

// demoSampler has the signature of sampling.Euler.
type demoSampler func(context.Context, []float32, sampling.Config, sampling.Predict) error

// sampleDemo returns the final latents of the seeds from 0 to seeds-1, with the demo model's usual schedule.
func sampleDemo(ctx context.Context, m *demoModel, sample demoSampler, steps, seeds int) ([][]float32, error) {
	sigmas, err := sampling.ExponentialLevels(1.15).Sigmas(sampling.Simple, steps)
	if err != nil {
		return nil, err
	}
	latents := make([][]float32, seeds)
	for seed := range latents {
		latents[seed] = sampling.Randn(uint64(seed), demo.Channels*demo.DefaultSide*demo.DefaultSide)
		if err := sample(ctx, latents[seed], sampling.Config{Sigmas: sigmas, CFG: 1}, m.predict); err != nil {
			return nil, err
		}
	}
	return latents, nil
}

// demoPSNR returns the PSNR in dB between the images of two latents, before they are rounded to 8 bits. It
// is at most 120 dB, so that equal images do not make a mean infinite.
func demoPSNR(a, b []float32) float64 {
	const colours = 12 * demo.DefaultSide * demo.DefaultSide // the other channels are not shown
	meanSquare := 0.0
	for i := range colours {
		difference := float64(min(max(a[i], -1), 1)-min(max(b[i], -1), 1)) / 2
		meanSquare += difference * difference / colours
	}
	return -10 * math.Log10(max(meanSquare, 1e-12))
}
