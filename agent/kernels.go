// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"log/slog"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/internal/kerneltrials"
)

// KernelTrials connects an agent to the code that tries fused kernels.
type KernelTrials struct {
	// Results returns a result for every candidate kernel in every dtype of the session's device.
	Results func(ctx context.Context, s torch.KernelSession, log *slog.Logger) []KernelResult
}

// KernelResult is the outcome of one kernel's trial in one dtype.
type KernelResult = kerneltrials.Result

// newKernelTrials returns the owner of the trial results of all devices.
func (a *Agent) newKernelTrials() *kerneltrials.Manager {
	cfg := kerneltrials.Config{
		Session: a.session, Acquire: a.acquireDevice, Publish: a.publishDevice,
		Idle: a.isIdle,
	}
	if a.cfg.Kernels != nil {
		cfg.Results = func(ctx context.Context, s torch.KernelSession) []KernelResult {
			a.isTryingKernels.Store(true)
			defer a.isTryingKernels.Store(false)
			defer a.files.PauseHashing()() // Reading files would disturb the timing.
			return a.cfg.Kernels.Results(ctx, s, a.log)
		}
	}
	return kerneltrials.New(cfg)
}
