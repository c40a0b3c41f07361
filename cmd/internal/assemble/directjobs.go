// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/agent"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/transport/identity"
)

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
