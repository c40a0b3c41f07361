// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/peak"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/cputime"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureISAs compares AVX2 with AVX-512, each as a share of its peak rate, and AVX2's bf16 with its f32.
func MeasureISAs(ctx context.Context, o *harness.Options, r *harness.Report) error {
	has := isa.Supported()
	if !slices.Contains(has, isa.AVX2) {
		return errors.New("this CPU has no AVX2")
	}
	path := filepath.Join(o.Dir, "isa.safetensors")
	if err := writeBlock(path, "single"); err != nil {
		return err
	}
	defer os.Remove(path)
	open := func(set isa.ISA, d tensor.DType) (*block, error) {
		b, err := openBlock(ctx, path, "single", d, set, o.Threads)
		if err != nil {
			return nil, err
		}
		return b, b.set(o.Dir)
	}
	f32, err := open(isa.AVX2, tensor.F32)
	if err != nil {
		return err
	}
	defer f32.close()
	bf16, err := open(isa.AVX2, tensor.BF16)
	if err != nil {
		return err
	}
	defer bf16.close()
	r.Note("single block, hidden %d, %d tokens, %d threads; rates are per second of CPU time", synthetic.BlockHidden, synthetic.BlockText+synthetic.BlockPixels/16*synthetic.BlockPixels/16, o.Threads)
	sides := []harness.Side{byCPU(f32.forward), byCPU(bf16.forward)}
	if slices.Contains(has, isa.AVX512) {
		wide, err := open(isa.AVX512, tensor.F32)
		if err != nil {
			return err
		}
		defer wide.close()
		sides = append(sides, byCPU(wide.forward), atPeak(wide, isa.AVX2, o.Threads), atPeak(wide, isa.AVX512, o.Threads))
	} else {
		r.Note("AVX2's share is held against AVX-512's where the CPU has AVX-512; this one has not")
	}
	times, err := harness.Alternate(ctx, o.Rounds, sides...)
	if err != nil {
		return err
	}
	rate := func(d time.Duration) float64 { return f32.flops() * float64(o.Threads) / d.Seconds() / 1e9 }
	if len(times) > 2 {
		ratios := make([]float64, o.Rounds)
		for i := range ratios {
			ratios[i] = share(times[3][i], times[0][i]) / share(times[4][i], times[2][i])
		}
		narrow, wide, peak2, peak512 := harness.Median(times[0]), harness.Median(times[2]), harness.Median(times[3]), harness.Median(times[4])
		r.Figure("AVX2 F32 share of peak ÷ AVX-512's", harness.Median(ratios), harness.Target{Want: 0.85}, "%.0f of %.0f GFLOP/s (%.0f %%), AVX-512 %.0f of %.0f (%.0f %%)",
			rate(narrow), rate(peak2), 100*share(peak2, narrow), rate(wide), rate(peak512), 100*share(peak512, wide))
	}
	r.Figure("AVX2 BF16 rate ÷ its F32 rate", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 0.85}, "%.0f and %.0f GFLOP/s",
		rate(harness.Median(times[1])), rate(harness.Median(times[0])))
	return nil
}

// byCPU measures a side in CPU time: it compares kernels, and what else the
// machine does must not show.
func byCPU(do harness.Side) harness.Side {
	return func(ctx context.Context) (time.Duration, error) {
		before := cputime.Used()
		_, err := do(ctx)
		return cputime.Used() - before, err
	}
}

// atPeak is how much CPU time the block would take if it were multiply-adds on
// registers alone.
func atPeak(b *block, set isa.ISA, threads int) harness.Side {
	return func(context.Context) (time.Duration, error) {
		before := cputime.Used()
		flops := peak.F32(set, threads)
		return time.Duration(b.flops() / flops * float64(cputime.Used()-before)), nil
	}
}

func share(ideal, real time.Duration) float64 { return float64(ideal) / float64(real) }
