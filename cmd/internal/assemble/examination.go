// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

// Examination returns the configuration for diagnosing this machine.
func Examination(cfg *config.Config, dir identity.Dir, version string) examine.Config {
	return examine.Config{
		Node: cfg.Agent.Name, Version: version, Engine: cfg.Agent.Engine, Models: Folders(cfg), DataDir: cfg.DataDir,
		Certificate: dir.CertFile(identity.SlotNode), Memory: tensor.Bytes(cfg.Agent.Memory), Reserve: tensor.Bytes(cfg.Agent.Reserve),
		Named: cfg.Agent.Torch.Python != "" || cfg.Agent.Torch.ComfyUI != "",
		UCX:   transport.UCX, Clear: cfg.Transport.ClearPayloads,
		Torch: func(ctx context.Context) diagnose.Torch {
			return findTorch(ctx, TorchSearch(cfg))
		},
		Off:     devicesTurnedOff(cfg),
		Kernels: func() []diagnose.KernelTrial { return storedTrials(cfg.DataDir) },
	}
}

func devicesTurnedOff(cfg *config.Config) (names []string) {
	for _, d := range cfg.Agent.Devices {
		if d.Off {
			names = append(names, d.Name)
		}
	}
	return names
}

// storedTrials returns the results of the kernel trials that the last agent ran.
func storedTrials(dataDir string) (out []diagnose.KernelTrial) {
	for _, record := range trial.Stored(Calibrations(dataDir)) {
		for _, r := range record.Results {
			out = append(out, diagnose.NewKernelTrial(string(record.Device), r.Trial))
		}
	}
	return out
}

// findTorch describes the PyTorch that an agent would use or, without one, the problem of the first
// Python.
func findTorch(ctx context.Context, s torch.Search) diagnose.Torch {
	e, info, err := torch.First(ctx, s, torch.Config{})
	if err == nil {
		_ = e.Close() // it has computed nothing
		return torchFacts(info)
	}
	if info.Python == "" {
		return diagnose.Torch{Problem: diagnose.TorchAbsent}
	}
	if each, ok := err.(interface{ Unwrap() []error }); ok {
		err = errors.Unwrap(each.Unwrap()[0]) // without the candidate's origin
	}
	return diagnose.Torch{Python: info.Python, Problem: torchProblem(err), Error: err.Error()}
}

func torchProblem(err error) diagnose.Problem {
	switch {
	case errors.Is(err, torch.ErrAbsent):
		return diagnose.TorchAbsent
	case errors.Is(err, torch.ErrBroken):
		return diagnose.TorchBroken
	case errors.Is(err, torch.ErrTooOld):
		return diagnose.TorchTooOld
	}
	return diagnose.TorchFailed
}

func torchFacts(info torch.Info) diagnose.Torch {
	out := diagnose.Torch{Python: info.Python, Version: info.Version, Runtime: info.Runtime, Archs: info.Archs}
	for _, d := range info.Devices {
		out.Devices = append(out.Devices, diagnose.TorchDevice{
			ID: string(d.ID), Kind: d.Kind, Model: d.Model, UUID: d.UUID, Arch: d.Arch, Lacks: d.Missing != nil, BF16Via: d.BF16Via,
		})
	}
	return out
}
