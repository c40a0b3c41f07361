// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// measure compares a kernel with the reference at r.Size and fills in r. It stops at the first check
// that the kernel fails, which sets r.Reason.
func measure(ctx context.Context, s torch.KernelSession, d tensor.DType, r *Result) error {
	b := newBench(s, newProbe(r.Role, d, r.Size))
	defer b.free()
	reference, err := b.prepare(ctx, nil)
	if err != nil {
		return err
	}
	fused, err := b.prepare(ctx, &r.Kernel)
	if err != nil {
		return err
	}
	c := comparison{bench: b, reference: reference, fused: fused, result: r}
	for _, check := range []func(context.Context) (reason string, err error){c.checkMemory, c.checkError, c.checkRows, c.checkSpeed} {
		if r.Reason, err = check(ctx); err != nil || r.Reason != "" {
			return err
		}
	}
	return nil
}

// comparison holds the two sides of one trial. Each check returns the reason to leave the kernel
// out, or the empty string.
type comparison struct {
	*bench
	reference, fused *variant
	result           *Result
}

const (
	// maxWorkspace is the memory that a library may allocate at its first call and keep. The device's
	// reserve covers it.
	maxWorkspace = 64 * tensor.MiB
	// allocatorSlack allows for PyTorch's allocator, whose blocks are up to 1 MiB larger than requested.
	allocatorSlack = 4 * tensor.MiB
)

// checkMemory compares the memory that the kernel allocates with the amount that the engine accounts.
func (c comparison) checkMemory(ctx context.Context) (string, error) {
	var memory [3]torch.Memory // before the first execution, after it, and after the second
	for i := range memory {
		if i > 0 {
			if err := c.session.ResetMeasuredPeak(ctx); err != nil {
				return "", err
			}
			if err := c.session.Wait(ctx, c.execute(c.fused)); err != nil {
				return "", err
			}
		}
		var err error
		if memory[i], err = c.session.Measured(ctx); err != nil {
			return "", err
		}
	}
	r := c.result
	r.TempBytes, r.AccountedBytes = max(0, memory[2].Peak-memory[1].Allocated), c.accounted(c.fused)
	if r.TempBytes > r.AccountedBytes+allocatorSlack {
		return fmt.Sprintf("it allocates %v of temporary memory where %v are accounted; update distorch", r.TempBytes, r.AccountedBytes), nil
	}
	if retained := memory[2].Allocated - memory[0].Allocated; retained > maxWorkspace {
		return fmt.Sprintf("it keeps %v of memory that is not accounted; update distorch", retained), nil
	}
	return "", nil
}

// checkError compares the kernel's output with the reference's.
func (c comparison) checkError(ctx context.Context) (string, error) {
	want, err := c.sample(ctx, c.reference)
	if err != nil {
		return "", err
	}
	got, err := c.sample(ctx, c.fused)
	if err != nil {
		return "", err
	}
	difference, err := relativeError(got, want, c.probe.outputDType())
	if err != nil {
		return "", err
	}
	if math.IsNaN(difference) || math.IsInf(difference, 0) {
		return "its output contains NaN or infinity; " + updateAdvice, nil
	}
	c.result.RelativeError = difference
	if difference > c.probe.tolerance {
		return fmt.Sprintf("its output is wrong: the relative error is %.2g, and at most %.2g is allowed; %s", difference, c.probe.tolerance, updateAdvice), nil
	}
	if difference == 0 && c.probe.quantises {
		return fmt.Sprintf("it does not support %s, for which the reference arithmetic runs; choose another dtype", c.result.DType), nil
	}
	return "", nil
}

// relativeError returns the RMS of got-want divided by the RMS of want.
func relativeError(got, want []byte, d tensor.DType) (float64, error) {
	var values [2][]float32
	for i, raw := range [][]byte{got, want} {
		values[i] = make([]float32, len(raw)/d.Size())
		if err := tensor.ToF32(values[i], raw, d); err != nil {
			return 0, err
		}
	}
	return relativeErrorOf(values[0], values[1]), nil
}

func relativeErrorOf(got, want []float32) float64 {
	var difference, norm float64
	for i, w := range want {
		e := float64(got[i]) - float64(w)
		difference, norm = difference+e*e, norm+float64(w)*float64(w)
	}
	return math.Sqrt(difference / norm)
}

// checkRows computes the tokens in two shares, which must give the bits of a single execution.
//
// A GPU whose reference arithmetic fails this too does not lose the kernel. The batch-invariance
// check at load time then keeps that GPU from sharing tokens.
func (c comparison) checkRows(ctx context.Context) (string, error) {
	if c.probe.role == kernels.Dequantise {
		return "", nil
	}
	// An odd multiple of the alignment is not aligned to any larger power of two.
	alignment := int64(max(c.probe.rowAlignment(), c.result.RowAlignment))
	split := (c.probe.size.Tokens/2/alignment | 1) * alignment
	if split >= c.probe.size.Tokens {
		return "", fmt.Errorf("its row alignment of %d exceeds the %d tokens of the trial", alignment, c.probe.size.Tokens)
	}
	if equal, err := c.sharesAreEqual(ctx, c.fused, split); err != nil || equal {
		return "", err
	}
	if equal, err := c.sharesAreEqual(ctx, c.reference, split); err != nil || !equal {
		return "", err
	}
	return fmt.Sprintf("its rows are not independent: the output changes when %d tokens are split at row %d; %s", c.probe.size.Tokens, split, updateAdvice), nil
}

func (c comparison) sharesAreEqual(ctx context.Context, whole *variant, split int64) (bool, error) {
	want, err := c.sample(ctx, whole)
	if err != nil {
		return false, err
	}
	first, err := c.share(ctx, whole, 0, split)
	if err != nil {
		return false, err
	}
	second, err := c.share(ctx, whole, split, c.probe.size.Tokens-split)
	if err != nil {
		return false, err
	}
	got, err := c.sample(ctx, first, second)
	return bytes.Equal(got, want), err
}

// Timing runs at least minRounds, and further rounds until it has used timingBudget of device time.
const (
	minRounds    = 3
	maxRounds    = 15
	timingBudget = 50 * time.Millisecond
)

// checkSpeed times both sides in alternating rounds, so that a busy device slows both alike.
func (c comparison) checkSpeed(ctx context.Context) (string, error) {
	var times [2][]time.Duration
	var total time.Duration
	for round := 0; round < minRounds || round < maxRounds && total < timingBudget; round++ {
		for i, v := range []*variant{c.reference, c.fused} {
			took, err := c.time(ctx, v)
			if err != nil {
				return "", err
			}
			times[i], total = append(times[i], took), total+took
		}
	}
	r := c.result
	r.Seconds = median(times[1]).Seconds()
	r.Speedup, r.Rate = median(times[0]).Seconds()/r.Seconds, c.probe.work(c.reference.program.Segment())/r.Seconds
	if r.Slower = r.Speedup < 1; r.Slower {
		return fmt.Sprintf("it is slower than the reference, at %.2f times its speed; agent.torch.force_kernels allows it anyway", r.Speedup), nil
	}
	return "", nil
}

// timeProduct returns the time of a linear layer in the reference arithmetic.
func timeProduct(ctx context.Context, s torch.KernelSession, d tensor.DType, size Size) (time.Duration, error) {
	b := newBench(s, newProbe(kernels.FP8, d, size))
	defer b.free()
	v, err := b.prepare(ctx, nil)
	if err != nil {
		return 0, err
	}
	times, err := b.timeRounds(ctx, v)
	if err != nil {
		return 0, err
	}
	return slices.Min(times), nil
}

func median(times []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(times))[len(times)/2]
}
