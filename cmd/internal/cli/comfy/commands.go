// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package comfy implements the commands that install the ComfyUI node pack and register ComfyUI
// workers. Only package cli imports it.
package comfy

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newComfy(env), newInstallInto(env)}
}
