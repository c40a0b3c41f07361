// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cluster"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/comfy"
	"github.com/distorch/distorch/cmd/internal/cli/daemon"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/diagnostics"
	"github.com/distorch/distorch/cmd/internal/cli/doctor"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/cli/models"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/cli/plan"
	"github.com/distorch/distorch/cmd/internal/cli/quickstart"
	"github.com/distorch/distorch/cmd/internal/cli/run"
	"github.com/distorch/distorch/cmd/internal/cli/stream"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/home"
)

// NewRoot returns the command tree.
func NewRoot(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "distorch",
		Short: "Run ComfyUI's diffusion models across several machines",
		Long: `distorch runs ComfyUI's diffusion models across several machines, and forecasts
their speed before anything is loaded. A cluster has a coordinator, which decides
where each model runs, and nodes, which are the machines that compute. A deployment
is a model that is loaded on the cluster under a name.

Flags override environment variables, which override the --config file.
"distorch config show" lists all settings.

` + cmdutil.ExitHelp,
		Example: `# Try distorch on this machine. It needs no GPU and no model file.
distorch quickstart

# Start a cluster that other PCs can join, with the models of your ComfyUI.
distorch up --address 192.168.1.10 --comfyui ~/ComfyUI`,
	})
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetFlagErrorFunc(flagError)
	root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error { return expandHome(env, cmd, args) }
	flags := root.PersistentFlags()
	flags.StringVar(&env.ConfigFile, "config", "", "configuration `file` in YAML, TOML or JSON")
	config.Flag(flags, "data-dir", "data_dir", "`folder` for this machine's identity, state and caches")
	config.Flag(flags, "log-level", "log.level", "lowest `level` to log: debug, info, warn or error")
	config.Flag(flags, "log-format", "log.format", "log `format`: text or json")
	root.AddCommand(commands(env)...)
	root.SetHelpFunc(help.Print)
	if err := complete(env, root); err != nil {
		panic(err) // a flag has two completion functions
	}
	return root
}

// expandHome replaces ~ with the home directory in arguments and in flags that take
// files, because not every shell does.
func expandHome(env *cmdutil.Env, cmd *cobra.Command, args []string) (err error) {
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
		open.Commands(env),
		models.Commands(env),
		plan.Commands(env),
		deploy.Commands(env),
		run.Commands(env),
		stream.Commands(env),
		diagnostics.Commands(env),
		doctor.Commands(env),
		comfy.Commands(env),
		quickstart.Commands(env),
		[]*cobra.Command{newCompletion(env)},
	)
}

// describeType returns a flag type's valid values in words, or "" if the type's own
// error describes them.
func describeType(flagType string) string {
	switch flagType {
	case "int":
		return "a whole number"
	case "uint32", "uint64":
		return "a whole number, 0 or more"
	case "float32Slice":
		return "numbers separated by commas"
	case "float32", "float64":
		return "a number"
	case "bool":
		return "true or false"
	}
	return ""
}

// adviseDuration returns the fix for the invalid text of a duration flag, or "" for a flag of another type.
func adviseDuration(value pflag.Value, text string) string {
	if value.Type() != "duration" {
		return ""
	}
	withUnits, examples := "%[1]ss, %[1]sm or %[1]sh", "250ms or 20s"
	if _, takesDays := value.(*cmdutil.Days); takesDays {
		withUnits, examples = "%[1]sm, %[1]sh or %[1]sd", "12h or 30d"
	}
	if _, err := strconv.ParseFloat(text, 64); err == nil && strings.Trim(text, "0123456789.") == "" {
		return "add a unit, such as " + fmt.Sprintf(withUnits, text)
	}
	return "want a duration such as " + examples
}

// flagError names the nearest flag, or what is wrong with the value of one.
func flagError(cmd *cobra.Command, err error) error {
	if args := cmd.Flags().Args(); cmd.HasSubCommands() && len(args) > 0 {
		return cmdutil.UnknownCommand(cmd, args[0]) // the flag is meant for that command
	}
	if wrong, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		f := wrong.GetFlag()
		err = fmt.Errorf("--%s %w", f.Name, errors.Unwrap(wrong))
		if advice := adviseDuration(f.Value, wrong.GetValue()); advice != "" {
			err = fmt.Errorf("--%s %q: %s", f.Name, wrong.GetValue(), advice)
		} else if want := describeType(f.Value.Type()); want != "" {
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
