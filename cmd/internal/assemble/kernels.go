// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/config"
)

// kernelSettings returns the kernels that the configuration forces and excludes.
func kernelSettings(cfg *config.Config) (*trial.Settings, error) {
	force, exclude, err := cfg.Agent.Torch.KernelLists()
	return &trial.Settings{Force: force, Exclude: exclude}, err
}

// kernelTrials returns an agent's source of trial results, which caches them in dir.
func kernelTrials(cfg *config.Config, dir calibration.Dir, version string) (*agent.KernelTrials, error) {
	settings, err := kernelSettings(cfg)
	if err != nil {
		return nil, err
	}
	return &agent.KernelTrials{Results: func(ctx context.Context, s torch.KernelSession, log *slog.Logger) (results []agent.KernelResult) {
		cache := trial.Cache{Dir: dir, Build: version, Settings: *settings, Log: log}
		for _, r := range cache.Results(ctx, s, false).Results {
			results = append(results, agent.KernelResult{Trial: r.Trial, Transient: r.Transient})
		}
		return results
	}}, nil
}

// TryKernels returns the kernel trials of the devices on which an agent with this configuration would
// run PyTorch, and stores them for that agent. With repeat, it ignores stored results.
func TryKernels(ctx context.Context, cfg *config.Config, version string, repeat bool, log *slog.Logger) (records []trial.Record, err error) {
	settings, err := kernelSettings(cfg)
	if err != nil {
		return nil, err
	}
	factory := engineFactory{config: cfg, threads: cfg.Agent.Threads, log: log}
	var e engine.Engine
	switch cfg.Agent.Engine {
	case "native":
		return nil, nil
	case "torch":
		if e, err = factory.torch(ctx); err != nil {
			return nil, fmt.Errorf("agent.engine is torch: %w", err)
		}
	default:
		if e = factory.gpuEngine(ctx); e == nil {
			return nil, nil
		}
	}
	if closer, ok := e.(io.Closer); ok {
		defer func() { err = errors.Join(err, closer.Close()) }()
	}
	devices, err := e.Devices(ctx)
	if err != nil {
		return nil, err
	}
	cache := trial.Cache{Dir: Calibrations(cfg.DataDir), Build: version, Settings: *settings, Log: log}
	for _, d := range devices {
		isOff := slices.ContainsFunc(cfg.Agent.Devices, func(c config.Device) bool { return c.Off && c.Name == string(d.ID) })
		if isOff || d.Unified && cfg.Agent.Engine != "torch" {
			continue
		}
		s, err := e.Open(ctx, d.ID)
		if err != nil {
			log.Warn("kernels not tried: cannot open the device", "device", string(d.ID), "error", err)
			continue
		}
		if session, ok := s.(torch.KernelSession); ok {
			records = append(records, cache.Results(ctx, session, repeat))
		}
		if err := errors.Join(s.Close(), context.Cause(ctx)); err != nil {
			return nil, err
		}
	}
	return records, nil
}
