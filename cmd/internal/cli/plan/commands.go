// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package plan implements the commands that compute a placement without deploying it: plan,
// allocation and devices. Only package cli imports it.
package plan

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newPlan(env), newDevices(env), newAllocation(env)}
}
