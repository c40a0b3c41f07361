// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/config"
)

// AddModelFlags adds --models, with the given usage text, and --comfyui.
func AddModelFlags(flags *pflag.FlagSet, what string) {
	config.Flag(flags, "models", "models.dirs", what)
	config.Flag(flags, "comfyui", "models.comfyui", "folder of a ComfyUI: its models, those of its extra_model_paths.yaml, and its Python are used")
}

// Texts about --comfyui in suggested commands.
const (
	ComfyUIExample = "~/ComfyUI"
	ComfyUIHint    = "(--comfyui finds the GPU's PyTorch; leave it out if that PC has no ComfyUI)"
)

// AgentJoinCommand returns the command with which another machine joins by a token file.
func AgentJoinCommand(tokenFile string) string {
	return "distorch agent --join-file " + tokenFile + " --comfyui " + ComfyUIExample
}
