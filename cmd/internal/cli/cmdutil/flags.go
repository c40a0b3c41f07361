// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"
	"github.com/spf13/pflag"
	"strings"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	"github.com/distorch/distorch/placement/blocktable"
)

// AddModelFlags adds --models, with the given usage text, and --comfyui.
func AddModelFlags(flags *pflag.FlagSet, what string) {
	config.Flag(flags, "models", "models.dirs", what)
	config.Flag(flags, "comfyui", "models.comfyui", "ComfyUI's `folder`; distorch uses its models, those in its extra_model_paths.yaml, and its Python")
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

// Choices returns the values that a flag accepts, or nil if it is not an enumeration. Validation and
// shell completion both use it.
func Choices(flag string) []string {
	switch flag {
	case OutputFlagName:
		return output.Formats()
	case "nodes " + OutputFlagName:
		return append(output.Formats(), "cluster")
	case "plan " + OutputFlagName:
		return append(output.Formats(), "svg")
	case "numerics":
		return []string{string(placement.NumericsAny), string(placement.NumericsStable), string(placement.NumericsOne)}
	case "failover-numerics":
		return []string{"any", "same"}
	case "fit":
		return []string{string(placement.FitFallback), string(placement.FitStrict)}
	case "storage":
		return []string{reconcile.StorageFP8}
	case "rebalance":
		return []string{reconcile.RebalanceNever, reconcile.RebalanceIdle, reconcile.RebalanceLive}
	case "split":
		return []string{string(placement.SplitAuto), string(placement.SplitLayers), string(placement.SplitTokens), string(placement.SplitTensor), string(placement.SplitSums)}
	case "kv":
		return []string{placement.KVInt8}
	case "compute":
		return []string{reconcile.ComputeInt8}
	case "compat":
		return []string{string(allocation.Distorch2)}
	case "dtype":
		return []string{"f32", "bf16"}
	case "scopes":
		return []string{"run", "deploy", "lend"}
	case "engine":
		return []string{"native", "torch"}
	case "isa", "cpu-isa":
		return append([]string{"auto"}, isaNames()...)
	case "log-level":
		return []string{"debug", "info", "warn", "error"}
	case "log-format":
		return []string{"text", "json"}
	case "objective":
		return placement.ObjectiveKinds()
	case "stored":
		return blocktable.StoredNames()
	case "scheduler":
		var names []string
		for _, s := range sampling.Schedulers() {
			names = append(names, string(s))
		}
		return names
	}
	return nil
}

// CheckChoice returns an error if value is not among the flag's Choices. Case is ignored.
func CheckChoice(flag, value string) error {
	if err := output.OneOf(strings.ToLower(value), Choices(flag)); err != nil {
		return fmt.Errorf("--%s %w", flag, err)
	}
	return nil
}

func isaNames() []string {
	var names []string
	for _, i := range isa.All() {
		names = append(names, i.String())
	}
	return names
}
