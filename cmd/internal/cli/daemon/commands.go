// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package daemon implements the commands that run a node or work on its data directory: up,
// coordinator, agent, pair, service, pause, resume, leave, setup, remove, backup, restore and config.
// Only package cli imports it.
package daemon

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newUp(env), newCoordinator(env), newAgent(env), newPair(env), newService(env), newPause(env), newResume(env), newLeave(env), newSetup(env), newRemove(env), newBackup(env), newRestore(env), newConfig(env)}
}
