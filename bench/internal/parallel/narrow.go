// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"context"
	"fmt"
	"math"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/model/tensor"
)

// narrowBusy is how long K and V take as they are on the link where they pass in 8 bits, of
// what one half takes to compute.
const narrowBusy = 1.3

// narrow is K and V in 8 bits against the same as they are, on a link that is too slow for these.
func (b *linkBench) narrow(ctx context.Context) error {
	rate, err := b.rate(ctx)
	if err != nil {
		return err
	}
	rate = uint64(float64(rate) * linksBusy / narrowBusy)
	if err := b.limit(rate); err != nil {
		return err
	}
	defer func() { _ = b.limit(0) }() // the next part says what it cannot
	if err := b.measure(ctx); err != nil {
		return err
	}
	names, outputs, forecasts := []string{"both", "narrow"}, make([][]byte, 2), make([]float64, 2)
	var sides []harness.Side
	for i, more := range [][]string{{"--split", "tokens"}, {"--split", "tokens", "--kv", "int8"}} {
		if forecasts[i], err = b.deploy(ctx, names[i], more...); err != nil {
			return err
		}
		s, err := b.forwards(ctx, names[i], &outputs[i])
		if err != nil {
			return err
		}
		for range 3 { // shares are learnt
			if _, err := s(ctx); err != nil {
				return err
			}
		}
		sides = append(sides, s)
	}
	times, err := harness.Alternate(ctx, b.Rounds, sides...)
	if err != nil {
		return err
	}
	b.Figure("K and V in 8 bits ÷ unquantised, slow link", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.2}, "%s, %s; %.3g Mbit/s, where unquantised K and V take %.2g of an agent's compute time",
		harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), float64(rate)/1e6, narrowBusy)
	b.forecast("8 bits", forecasts[1], times[1])
	peak, err := peakToNoise(outputs[1], outputs[0])
	if err != nil {
		return err
	}
	b.Row("peak signal-to-noise ratio with K and V in 8 bits", fmt.Sprintf("%.1f dB", peak), "", "random weights, against unquantised K and V")
	return nil
}

// peakToNoise is the largest value against the mean error, in dB.
func peakToNoise(got, want []byte) (float64, error) {
	a, b := make([]float32, len(got)/4), make([]float32, len(want)/4)
	if err := tensor.ToF32(a, got, tensor.F32); err != nil {
		return 0, err
	}
	if err := tensor.ToF32(b, want, tensor.F32); err != nil {
		return 0, err
	}
	most, sum := 0.0, 0.0
	for i := range b {
		off := float64(a[i]) - float64(b[i])
		most, sum = max(most, math.Abs(float64(b[i]))), sum+off*off
	}
	return 20 * math.Log10(most/math.Sqrt(sum/float64(len(b)))), nil
}
