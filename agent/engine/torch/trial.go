// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"log/slog"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/kernels"
)

// KernelSession is a session of this engine, with the calls that a trial of fused kernels needs.
type KernelSession interface {
	engine.Session
	// Engine returns the engine that opened the session.
	Engine() *Engine
	// Libraries returns the installed versions of the libraries that provide kernels, such as
	// "comfy-kitchen 0.2.40, triton 3.9.0". It imports none of them.
	Libraries(ctx context.Context) (string, error)
	// LoadKernel imports a kernel in the worker. It returns the name of the code that will run, and
	// the multiple of rows at which a token share must begin. The error gives the reason and the fix.
	LoadKernel(ctx context.Context, k kernels.Kernel) (library string, rowAlignment int, err error)
	// Measured returns PyTorch's own count of device memory. It is zero on the CPU and on MPS.
	Measured(ctx context.Context) (Memory, error)
	// ResetMeasuredPeak restarts the peak that Measured returns.
	ResetMeasuredPeak(ctx context.Context) error
	// Took returns the device time of a completed event.
	Took(e engine.Event) (time.Duration, bool)
}

var _ KernelSession = (*session)(nil)

// Disposable returns an engine with the same configuration and a worker process of its own. Its
// crash does not affect e and is not logged. The caller must close it.
func (e *Engine) Disposable() (*Engine, error) {
	cfg := e.cfg
	cfg.Host, cfg.HostMemory, cfg.Log = nil, 0, slog.New(slog.DiscardHandler)
	// Per-GPU workers protect pinned memory on Windows. Without pinning, one process is enough.
	cfg.Workers, cfg.Pinned = "single", NoPinning
	return New(cfg)
}

func (s *session) Engine() *Engine { return s.engine }

func (s *session) Libraries(ctx context.Context) (string, error) {
	a, err := s.worker.ask(ctx, map[string]any{"op": "libraries"}, nil)
	return a.Library, err
}

func (s *session) LoadKernel(ctx context.Context, k kernels.Kernel) (library string, rowAlignment int, err error) {
	a, err := s.worker.ask(ctx, map[string]any{"op": "kernel", "s": s.id, "role": k.Role, "name": k.Name}, nil)
	return a.Library, a.RowAlignment, err
}

func (s *session) ResetMeasuredPeak(ctx context.Context) error {
	_, err := s.worker.ask(ctx, map[string]any{"op": "reset_peak", "s": s.id}, nil)
	return err
}
