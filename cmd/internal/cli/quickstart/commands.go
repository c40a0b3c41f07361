// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package quickstart implements the quickstart command, which starts a temporary cluster on this
// machine and samples the demo model on it. Only package cli imports it.
package quickstart

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newQuickstart(env)}
}
