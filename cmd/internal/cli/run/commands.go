// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package run implements the run command, which samples images and videos on a deployment.
// Packages cli and quickstart import it.
package run

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newRun(env)}
}
