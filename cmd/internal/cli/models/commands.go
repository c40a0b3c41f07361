// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package models implements the models command, which lists, inspects, downloads, converts and verifies
// checkpoint files. Only package cli imports it.
package models

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newModels(env)}
}
