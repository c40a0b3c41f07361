// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cluster implements the commands that administer a running cluster: nodes, coordinators,
// token, cordon, uncordon, drain, lend, events and kubernetes. Only package cli imports it.
package cluster

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newCoordinators(env), newToken(env), newNodes(env), newCordon(env), newUncordon(env), newDrain(env), newEvents(env), newLend(env), newKubernetes(env)}
}
