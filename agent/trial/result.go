// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package trial decides which fused kernels a PyTorch device may use. It runs each kernel beside the
// reference arithmetic in a disposable worker process, checks its error, row independence and peak
// memory, and times it. Results are cached on disk for each GPU, driver and library version.
//
// The commands and the benchmarks import this package, and the commands pass its results to the agent.
// It must not import the wire types or placement. No process or goroutine outlives a call.
//
// Each kernel is tried in each compute dtype. It fails if its output contains NaN or exceeds the
// tolerance for its format. It also fails if two token shares give other bits than one execution
// although the reference's do not. Its speed is the median time of rounds that alternate with the
// reference.
package trial

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// Size is the shape of the activations in a trial. Hidden is a multiple of 256.
type Size struct {
	Tokens int64 `json:"tokens"`
	Hidden int64 `json:"hidden"`
}

// ImageSize returns the size of FLUX.1 at 1024x1024 pixels.
func ImageSize() Size { return Size{4096, 3072} }

// VideoSize returns the size of WAN 14B at 832x480 pixels and 81 frames.
func VideoSize() Size { return Size{32760, 5120} }

// sizeLadder returns the sizes that a trial chooses from, smallest first.
func sizeLadder() []Size {
	return []Size{{384, 256}, {512, 512}, {1024, 1024}, {2048, 2048}, ImageSize()}
}

// work is proportional to the FLOPs of a linear layer at this size.
func (s Size) work() float64 { return float64(s.Tokens * s.Hidden * s.Hidden) }

// Result is the outcome of one trial with its measurements. A measurement is zero if the trial
// ended before it.
type Result struct {
	kernels.Trial
	Size Size
	// Seconds is the median time of one execution of the kernel.
	Seconds float64
	// RelativeError is the RMS difference from the reference output, divided by that output's RMS.
	RelativeError float64
	// TempBytes is the measured peak of the kernel's temporaries. It is 0 on a device that does not
	// report its memory. AccountedBytes is what the engine reserves for them.
	TempBytes, AccountedBytes tensor.Bytes
	// Transient is set if the trial did not run, ran at a reduced size for lack of memory, or was timed
	// on a GPU that other programs had filled. Such a result is not stored.
	Transient bool
}

// Summary returns one line for people: the speed-up, or the reason why the kernel is left out.
func (r Result) Summary() string {
	if r.Reason != "" {
		return "left out: " + r.Reason
	}
	return fmt.Sprintf("passed, %.2f times as fast as the reference (%s)", r.Speedup, r.Library)
}

// repeatAdvice tells the user how to replace a stored result.
const repeatAdvice = "to repeat the trial, run `distorch calibrate --force` and restart the agent"

// updateAdvice is the fix for a kernel that misbehaves.
const updateAdvice = "update ComfyUI and the GPU driver, which also repeats the trial"

// dtypeName returns the spelling of a dtype in results and records.
func dtypeName(d tensor.DType) string { return strings.ToLower(d.String()) }

// newResult returns the result of a kernel that is left out for a reason.
func newResult(k kernels.Kernel, d tensor.DType, reason string) Result {
	return Result{Trial: kernels.Trial{Kernel: k, DType: dtypeName(d), Reason: reason}}
}

// untried returns the result of a trial that could not run.
func untried(k kernels.Kernel, d tensor.DType, cause error) Result {
	r := newResult(k, d, fmt.Sprintf("not tried yet (%v); the agent tries again when it is idle", cause))
	r.Pending, r.Transient = true, true
	return r
}
