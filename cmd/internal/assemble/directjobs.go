// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/transport/identity"
)

// withOwnComfyUI installs the ComfyUI of agent.direct_jobs.comfyui if necessary, and returns a configuration whose
// guest children use it. After a failure it returns cfg, so the agent runs without guest children.
func withOwnComfyUI(ctx context.Context, cfg *config.Config, log *slog.Logger) *config.Config {
	jobs := cfg.Agent.DirectJobs
	if jobs.ComfyUI == "" {
		return cfg
	}
	var installed pytorch.ComfyUI
	wanted, err := recipe.Parse(jobs.ComfyUI, jobs.Packs)
	if err == nil {
		installed, err = pytorch.EnsureComfyUI(ctx, wanted, pytorch.ReportSteps(func(step string) {
			log.Info("preparing the ComfyUI for jobs", "step", step)
		}))
	}
	if err != nil {
		log.Error("cannot install the ComfyUI for jobs; the next start of the agent tries again", "error", err)
		return cfg
	}
	for _, sentence := range slices.Sorted(maps.Values(installed.Skipped)) {
		log.Warn("jobs lack a node pack", "cause", sentence)
	}
	return useComfyUI(*cfg, installed)
}

// useComfyUI returns a configuration whose guest children run in distorch's own ComfyUI. That has only packs with the
// owner's consent, so their nodes are allowed.
func useComfyUI(cfg config.Config, installed pytorch.ComfyUI) *config.Config {
	jobs := &cfg.Agent.DirectJobs
	jobs.Command = installed.GuestCommand(!jobs.AllNodes, cfg.Models.ComfyUI)
	jobs.AllNodes = jobs.AllNodes || installed.HasPacks()
	return &cfg
}

// configureDirectJobs returns how the agent runs guest children.
func configureDirectJobs(cfg *config.Config) agent.DirectJobs {
	return agent.DirectJobs{
		Command:        cfg.Agent.DirectJobs.Command,
		Clients:        cfg.Agent.DirectJobs.Clients,
		AllowsAllNodes: cfg.Agent.DirectJobs.AllNodes,
		KernelsDir:     filepath.Join(cfg.DataDir, "guest-kernels"),
		Dir:            filepath.Join(cfg.DataDir, "guest-scratch"),
		SecretFiles:    listSecretFiles(cfg),
	}
}

// listSecretFiles returns the absolute paths of the files and folders that hold keys or tokens, or may do so. A guest
// child needs other parts of the data directory.
func listSecretFiles(cfg *config.Config) (paths []string) {
	named := []string{
		cfg.Agent.JoinFile, cfg.Coordinator.JoinFile, cfg.Coordinator.CADir, cfg.Coordinator.Etcd.KeyFile,
		cfg.Kubernetes.TokenFile, cfg.Kubernetes.AccountDir, cfg.Comfy.S3.AccessKeyFile, cfg.Comfy.S3.SecretKeyFile,
	}
	for _, name := range append(identity.MemberFiles(), "join-token", "setup-manager", "etcd", "copies") {
		named = append(named, filepath.Join(cfg.DataDir, name))
	}
	replaced, _ := filepath.Glob(filepath.Join(cfg.DataDir, "before-restore-*")) //nolint:errcheck // empty after an error
	for _, path := range slices.Concat(named, replaced) {
		if absolute, err := filepath.Abs(path); path != "" && err == nil {
			paths = append(paths, absolute)
		}
	}
	return paths
}
