// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// Options select the trials of Run. The zero value tries everything.
type Options struct {
	// Size is the largest size to try. Zero selects one by the speed of the device, up to ImageSize.
	Size    Size
	DTypes  []tensor.DType   // nil: all compute dtypes of the device
	Kernels []kernels.Kernel // nil: all candidates
	// Timeout limits each kernel in each dtype, without the start of Python. 0 means 45 s.
	Timeout time.Duration
}

const defaultTimeout = 45 * time.Second

// errTimeout is the cause with which a trial that hangs is cancelled.
var errTimeout = errors.New("the trial timed out")

// Run tries kernels on a device. It uses only the configuration of e: the trials run in a separate
// worker process, which is replaced after a crash or a timeout.
//
// A kernel's faults are in its result. Run fails only if it cannot open the device or ctx ends, and
// then also returns the results that are complete.
func Run(ctx context.Context, e *torch.Engine, device engine.DeviceID, o Options) ([]Result, error) {
	r := newRunner(e, device)
	defer r.stopWorker()
	return r.run(ctx, o)
}

func newRunner(e *torch.Engine, device engine.DeviceID) *runner {
	return &runner{template: e, device: device, sizes: map[tensor.DType]Size{}}
}

func (r *runner) run(ctx context.Context, o Options) (results []Result, err error) {
	r.options = o
	if err := r.startWorker(ctx); err != nil {
		return nil, err
	}
	if o.Kernels == nil {
		o.Kernels = kernels.Candidates()
	}
	if o.DTypes == nil {
		o.DTypes = slices.Clone(r.session.Device().DTypes)
		// Users compute in 16 bits, so a crash in float32 must not decide for those dtypes.
		slices.SortStableFunc(o.DTypes, func(a, b tensor.DType) int { return a.Size() - b.Size() })
	}
	for _, k := range o.Kernels {
		var fatal *Result
		for _, d := range o.DTypes {
			if fatal != nil { // Each further crash would cost another start of Python.
				fatal.DType = dtypeName(d)
				results = append(results, *fatal)
				continue
			}
			result, err := r.try(ctx, k, d)
			if err != nil {
				return results, err
			}
			if results = append(results, result); r.session == nil {
				fatal = &result
			}
		}
	}
	return results, nil
}

// runner owns the disposable worker.
type runner struct {
	template *torch.Engine
	device   engine.DeviceID
	options  Options
	sizes    map[tensor.DType]Size // chosen so far

	worker  *torch.Engine // nil while no worker runs
	session torch.KernelSession
	// contended is set if other programs had filled the GPU when the worker started.
	contended bool
}

// startWorker starts a worker and opens the device, unless that is done already.
func (r *runner) startWorker(ctx context.Context) (err error) {
	if r.session != nil {
		return nil
	}
	if r.worker, err = r.template.Disposable(); err != nil {
		return err
	}
	s, err := r.worker.Open(ctx, r.device)
	if err != nil {
		r.stopWorker()
		return fmt.Errorf("cannot start a worker for the trial: %w", err)
	}
	session, ok := s.(torch.KernelSession)
	if !ok {
		return fmt.Errorf("device %s runs no fused kernels", r.device)
	}
	r.session = session
	r.contended = r.isContended(ctx)
	return nil
}

// isContended reports whether other programs have filled the GPU. Its driver may then be paging.
func (r *runner) isContended(ctx context.Context) bool {
	reader, ok := r.session.(engine.MemoryReader)
	if !ok {
		return false
	}
	memory, err := reader.ReadMemory(ctx)
	return err == nil && memory.IsContended()
}

// stopWorker kills the worker, which frees its device memory.
func (r *runner) stopWorker() {
	if r.worker != nil {
		_ = r.worker.Close() // It cannot fail.
	}
	r.worker, r.session = nil, nil
}

// try runs one trial under the timeout. It stops the worker if that crashed or hung.
func (r *runner) try(ctx context.Context, k kernels.Kernel, d tensor.DType) (Result, error) {
	if err := r.startWorker(ctx); err != nil {
		return Result{}, err
	}
	timeout := cmp.Or(r.options.Timeout, defaultTimeout)
	limited, cancel := context.WithTimeoutCause(ctx, timeout, errTimeout)
	defer cancel()
	// Allocations take no context, so only the end of the worker interrupts every call.
	worker := r.worker
	disarm := context.AfterFunc(limited, func() { _ = worker.Close() })
	result := newResult(k, d, "")
	err := r.loadAndMeasure(limited, &result, d)
	killed := !disarm()
	if killed || errors.Is(err, engine.ErrLost) {
		r.stopWorker()
	}
	switch {
	case ctx.Err() != nil:
		return Result{}, context.Cause(ctx)
	case killed:
		result.Reason = fmt.Sprintf("it did not finish within %v; %s", timeout, repeatAdvice)
	case errors.Is(err, engine.ErrNoMemory):
		library := result.Library
		result = untried(k, d, fmt.Errorf("%s has too little free memory", r.device))
		result.Library = library
	case errors.Is(err, engine.ErrLost):
		result.Reason = fmt.Sprintf("it crashed its process (%v); %s", err, updateAdvice)
		result.Transient = r.contended // A library may abort when a full GPU refuses an allocation.
	case err != nil:
		result.Reason = fmt.Sprintf("it failed (%v); %s", err, repeatAdvice)
	}
	if isTimed := killed || result.Speedup > 0; isTimed && r.contended || result.Slower && r.isContended(ctx) {
		result.Transient = true // The time on a full GPU says nothing about the kernel.
	}
	return result, nil
}

// loadAndMeasure fills in a result. If memory is short, it tries smaller sizes.
func (r *runner) loadAndMeasure(ctx context.Context, result *Result, d tensor.DType) (err error) {
	result.Library, result.RowAlignment, err = r.session.LoadKernel(ctx, result.Kernel)
	if errors.Is(err, engine.ErrLost) || errors.Is(err, engine.ErrNoMemory) {
		return err
	}
	if err != nil {
		result.Reason = err.Error()
		return nil
	}
	size, err := r.chooseSize(ctx, d)
	if err != nil {
		return err
	}
	smaller := slices.DeleteFunc(sizeLadder(), func(s Size) bool { return s.work() >= size.work() })
	for {
		result.Size = size
		err := measure(ctx, r.session, d, result)
		if !errors.Is(err, engine.ErrNoMemory) || len(smaller) == 0 {
			return err
		}
		size, smaller = smaller[len(smaller)-1], smaller[:len(smaller)-1]
		result.Transient = true
	}
}

// maxProductTime limits the size of a trial by the time of one reference product. It is long enough
// that launching a kernel is a small part of the time, and keeps the trials of a slow device short.
const maxProductTime = 15 * time.Millisecond

// chooseSize returns the largest size at which the device is expected to stay within maxProductTime.
func (r *runner) chooseSize(ctx context.Context, d tensor.DType) (Size, error) {
	if size := cmp.Or(r.options.Size, r.sizes[d]); size != (Size{}) {
		return size, nil
	}
	ladder, i := sizeLadder(), 0
	for ; i < len(ladder)-1 && !r.session.Device().Unified; i++ {
		took, err := timeProduct(ctx, r.session, d, ladder[i])
		if errors.Is(err, engine.ErrNoMemory) {
			return ImageSize(), nil // The trial reduces the size, and marks its result as transient.
		}
		if err != nil {
			return Size{}, err
		}
		if took.Seconds()*ladder[i+1].work()/ladder[i].work() > maxProductTime.Seconds() {
			break
		}
	}
	r.sizes[d] = ladder[i]
	return ladder[i], nil
}
