// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cluster"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/comfy"
	"github.com/distorch/distorch/cmd/internal/cli/daemon"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/diagnostics"
	"github.com/distorch/distorch/cmd/internal/cli/models"
	"github.com/distorch/distorch/cmd/internal/cli/plan"
	"github.com/distorch/distorch/cmd/internal/cli/quickstart"
	"github.com/distorch/distorch/cmd/internal/cli/run"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/home"
)

func newRoot(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "distorch",
		Short: "One ComfyUI model across mixed machines",
		Long: `distorch runs one ComfyUI model across mixed machines. It tells you the speed
before it runs, and the split never changes the picture.

Settings come from flags, the environment (DISTORCH_AGENT_MEMORY for
agent.memory), the file of --config, and defaults, in this order.

` + cmdutil.ExitHelp,
	})
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetFlagErrorFunc(flagError)
	root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error { return homes(env, cmd, args) }
	flags := root.PersistentFlags()
	flags.StringVar(&env.ConfigFile, "config", "", "file of settings (YAML, TOML or JSON)")
	config.Flag(flags, "data-dir", "data_dir", "folder of this machine's identity, state and caches")
	config.Flag(flags, "log-level", "log.level", "debug, info, warn or error")
	config.Flag(flags, "log-format", "log.format", "text or json")
	root.AddCommand(commands(env)...)
	if columns := output.Columns(env.Stdout); columns > 0 {
		root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", fmt.Sprintf(".FlagUsagesWrapped %d", columns)))
	}
	if err := complete(env, root); err != nil {
		panic(err) // of a flag that is completed twice
	}
	return root
}

// homes puts the user's folder in for ~ in arguments and flags that take files,
// which not every shell does.
func homes(env *cmdutil.Env, cmd *cobra.Command, args []string) (err error) {
	for i := range args {
		args[i] = home.Expand(args[i])
	}
	cmd.Flags().Visit(func(f *pflag.Flag) {
		text := f.Value.String()
		if path := home.Expand(text); path != text && f.Value.Type() == "string" && (flagCompletion(env, f) == nil || slices.Contains([]string{"keep", "models"}, f.Name)) && err == nil {
			err = f.Value.Set(path)
		}
	})
	return err
}

// commands returns the top-level commands.
func commands(env *cmdutil.Env) []*cobra.Command {
	return slices.Concat(
		daemon.Commands(env),
		cluster.Commands(env),
		models.Commands(env),
		plan.Commands(env),
		deploy.Commands(env),
		run.Commands(env),
		diagnostics.Commands(env),
		comfy.Commands(env),
		quickstart.Commands(env),
		[]*cobra.Command{newCompletion(env)},
	)
}

// wanted are values of a flag's type in words; empty where its own error says
// them.
func wanted(flagType string) string {
	switch flagType {
	case "int":
		return "a whole number"
	case "uint64":
		return "a whole number, 0 or more"
	case "float64":
		return "a number"
	case "bool":
		return "true or false"
	case "duration":
		return "a duration such as 250ms or 20s"
	}
	return ""
}

// flagError names the nearest flag, or what is wrong with the value of one.
func flagError(cmd *cobra.Command, err error) error {
	if wrong, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		f := wrong.GetFlag()
		err = fmt.Errorf("--%s %w", f.Name, errors.Unwrap(wrong))
		if want := wanted(f.Value.Type()); want != "" {
			err = fmt.Errorf("--%s %q: want %s", f.Name, wrong.GetValue(), want)
		}
	}
	var missing *pflag.NotExistError
	if !errors.As(err, &missing) {
		return cmdutil.UsageError(fmt.Errorf("%s: %w", cmd.CommandPath(), err))
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, "--"+f.Name)
		}
	})
	name := missing.GetSpecifiedName()
	if len(name) == 1 {
		return cmdutil.UsageError(fmt.Errorf("%s has no flag -%s (%q lists them)", cmd.CommandPath(), name, cmd.CommandPath()+" --help"))
	}
	return cmdutil.UsageError(fmt.Errorf("%s has no flag --%s%s (%q lists them)", cmd.CommandPath(), name, output.DidYouMean("--"+name, names), cmd.CommandPath()+" --help"))
}
