// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package deploy implements the commands that create, show and remove deployments: deploy, apply,
// status, deployments and undeploy. Packages cli, run and quickstart import it.
package deploy

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newDeploy(env), newApply(env), newStatus(env), newDeployments(env), newUndeploy(env)}
}
