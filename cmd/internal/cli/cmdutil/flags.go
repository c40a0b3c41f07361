// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/joinline"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	"github.com/distorch/distorch/placement/blocktable"
)

// AddModelFlags adds --models, with the given usage text, and --comfyui.
func AddModelFlags(flags *pflag.FlagSet, what string) {
	config.Flag(flags, "models", "models.dirs", what)
	config.Flag(flags, "comfyui", "models.comfyui", "ComfyUI's `folder`; distorch uses its models, those in its extra_model_paths.yaml, and its Python (default without --models: the ComfyUI that is found)")
}

// Texts about ComfyUI in suggested commands.
const (
	ComfyUIExample = "~/ComfyUI"
	ComfyUIHint    = "(--comfyui finds the GPU's PyTorch; leave it out if that PC has no ComfyUI)"
	// GuestHint follows the command with which another machine joins.
	GuestHint = "To let it take ComfyUI's queued prompts, then run `distorch comfy guest CLIENT` there."
)

// AgentJoinCommand returns the command with which another machine joins by a token file.
func AgentJoinCommand(tokenFile string) string {
	return "distorch " + joinline.Arguments(tokenFile) + " --comfyui " + ComfyUIExample
}

// Choices returns the values that a flag accepts, or nil if it is not an enumeration. Validation and
// shell completion both use it.
func Choices(flag string) []string {
	switch flag {
	case OutputFlagName:
		return output.Formats()
	case "numerics":
		return []string{string(placement.NumericsAny), string(placement.NumericsTokens), string(placement.NumericsStable), string(placement.NumericsOne)}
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
	case "replay":
		return []string{"exact", "quick"}
	case "kv":
		return []string{placement.KVInt8}
	case "state-bits":
		return []string{"0", "2", "3", "4"}
	case "precision":
		return []string{string(kernels.ComfyUI), string(kernels.Exact), string(kernels.Fastest)}
	case "compute":
		return []string{reconcile.ComputeInt8}
	case "compat":
		return []string{string(allocation.Distorch2)}
	case "dtype":
		return []string{"f32", "bf16", "f16"}
	case "scopes":
		return []string{"run", "deploy", "lend", "record", "watch"}
	case "engine":
		return []string{"native", "torch"}
	case "isa", "cpu-isa":
		return append([]string{"auto"}, Map(isa.All(), isa.ISA.String)...)
	case "log-level":
		return []string{"debug", "info", "warn", "error"}
	case "log-format":
		return []string{"text", "json"}
	case "objective":
		return placement.ObjectiveKinds()
	case "stored":
		return blocktable.StoredNames()
	case "scheduler":
		return Map(sampling.Schedulers(), func(s sampling.Scheduler) string { return string(s) })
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

// AddOutputFlagWith adds -o for a command that has one more format than table, JSON and YAML.
func AddOutputFlagWith(cmd *cobra.Command, format *output.Format, extra output.Format, usage string) {
	*format = output.Table
	cmd.Flags().VarP(formatValue{format, append(output.Formats(), string(extra))}, OutputFlagName, "o", usage)
}

// formatValue is a pflag.Value that accepts the given names.
type formatValue struct {
	*output.Format
	names []string
}

func (v formatValue) Set(s string) error {
	*v.Format = output.Format(s)
	return output.OneOf(s, v.names)
}

func (v formatValue) Type() string { return strings.Join(v.names, "|") }
