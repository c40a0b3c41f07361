// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement/blocktable"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/address"
)

// completionTimeout is how long a shell waits for names of the cluster, unless the command line has --timeout.
const completionTimeout = time.Second

const completionHelp = `Prints a shell script that completes commands, flags and their values. It also
completes the names of deployments, nodes and models if the coordinator responds
within a second, or within a --timeout that you have typed. Install it with the
line for your shell:

  distorch completion bash > ~/.local/share/bash-completion/completions/distorch
  distorch completion zsh > "${fpath[1]}/_distorch"
  distorch completion fish > ~/.config/fish/completions/distorch.fish
  distorch completion powershell >> $PROFILE

Then open a new shell. Bash needs the bash-completion package. Zsh needs the line
"autoload -U compinit; compinit" in ~/.zshrc.`

// shells returns the supported shells.
func shells() []string { return []string{"bash", "zsh", "fish", "powershell"} }

func newCompletion(env *cmdutil.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "completion SHELL",
		Short: "Print a shell completion script",
		Long:  completionHelp,
		Example: `# Save the script for bash.
distorch completion bash > distorch.bash

# Print the script for zsh.
distorch completion zsh`,
		Args:      cmdutil.Args(1, "SHELL"),
		ValidArgs: shells(),
		RunE: func(cmd *cobra.Command, args []string) error {
			root := cmd.Root()
			switch args[0] {
			case "bash":
				return root.GenBashCompletionV2(env.Stdout, true)
			case "zsh":
				return root.GenZshCompletion(env.Stdout)
			case "fish":
				return root.GenFishCompletion(env.Stdout, true)
			case "powershell":
				return root.GenPowerShellCompletionWithDesc(env.Stdout)
			}
			return cmdutil.UsageError(fmt.Errorf("shell %w", output.OneOf(args[0], shells())))
		},
	}
}

// source returns names to complete. It ignores errors, because a shell cannot show them.
type source func(ctx context.Context, o *cmdutil.Client) []string

// complete registers the completion of arguments and flags for cmd and its subcommands.
func complete(env *cmdutil.Env, cmd *cobra.Command) error {
	for _, sub := range cmd.Commands() {
		if err := complete(env, sub); err != nil {
			return err
		}
	}
	completeArguments(env, cmd)
	var err error
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if _, hasOwn := cmd.GetFlagCompletionFunc(f.Name); hasOwn {
			return
		}
		if fn := flagCompletion(env, f); fn != nil && err == nil {
			err = cmd.RegisterFlagCompletionFunc(f.Name, fn)
		}
	})
	return err
}

// completeArguments chooses the completion from the command's name and usage line.
func completeArguments(env *cmdutil.Env, cmd *cobra.Command) {
	_, word, _ := strings.Cut(cmd.Use, " ")
	switch {
	case len(cmd.ValidArgs) > 0:
	case cmd.Name() == "remove" && cmd.Parent().Name() == "coordinators":
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, coordinatorsOf))
	case cmd.Name() == "remove", cmd.Name() == "doctor", cmd.Name() == "lend", cmd.Name() == "cordon", cmd.Name() == "uncordon", cmd.Name() == "drain":
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, nodesOf))
	case cmd.Name() == "events":
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, func(ctx context.Context, o *cmdutil.Client) []string {
			return append(deploymentsOf(ctx, o), nodesOf(ctx, o)...)
		}))
	case strings.HasPrefix(word, "STREAM"):
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, streamsOf))
	case cmd.Name() == "revoke":
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, tokensOf))
	case cmd.Name() == "resume" && cmd.Parent().Name() == "token":
		cmd.ValidArgsFunction = fromCoordinator(env, tokensOf)
	case cmd.Name() == "convert":
		cmd.ValidArgsFunction = cobra.FixedCompletions([]string{"pt", "pth", "ckpt", "bin"}, cobra.ShellCompDirectiveFilterFileExt)
	case cmd.Name() == "inspect":
		cmd.ValidArgsFunction = onlyFirst(cobra.FixedCompletions([]string{"safetensors", "sft", "gguf"}, cobra.ShellCompDirectiveFilterFileExt))
	case cmd.Name() == "verify":
		cmd.ValidArgsFunction = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
	case strings.Contains(word, "NAME") || strings.Contains(word, "DEPLOYMENT"):
		cmd.ValidArgsFunction = onlyFirst(fromCoordinator(env, deploymentsOf))
	case word == "" || word == "[ADDRESS]" || strings.HasPrefix(word, "-"): // others may take files
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}
}

// flagCompletion returns the completion of a flag's value. Nil means file names.
func flagCompletion(env *cmdutil.Env, f *pflag.Flag) cobra.CompletionFunc {
	switch f.Name {
	case "exclude":
		return listed(fromCoordinator(env, nodesOf))
	case "pin":
		return listed(fromCoordinator(env, func(ctx context.Context, o *cmdutil.Client) []string {
			return cmdutil.Map(nodesOf(ctx, o), func(name string) string { return name + "=" })
		}))
	case "model":
		return withFiles(publishedWith(fromCoordinator(env, modelsOf)))
	case "data-dir", "keep", "models", "comfyui":
		return cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
	case "address":
		return ownAddresses
	case "port", "url", "page-listen", "listen", "advertise", "etcd", "etcd-listen", "etcd-advertise", "agent-listen", "agent-advertise", "coordinator", "name", "client", "join", "prompt", "workload",
		"devices", "blocks", "compute", "kernels", "virtual-vram", "reserve", "what-if":
		return cobra.NoFileCompletions
	}
	words := cmdutil.Choices(f.Name)
	if f.Name == cmdutil.OutputFlagName { // some commands have a format of their own
		words = strings.Split(f.Value.Type(), "|")
	}
	if words != nil {
		return listed(cobra.FixedCompletions(words, cobra.ShellCompDirectiveNoFileComp))
	}
	switch f.Value.Type() {
	case "int", "uint32", "uint64", "float32", "float32Slice", "float64", "duration", "bytes":
		return cobra.NoFileCompletions
	}
	return nil
}

// ownAddresses completes this machine's IP addresses and interface names.
func ownAddresses(*cobra.Command, []string, string) (out []string, _ cobra.ShellCompDirective) {
	m, err := address.This()
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	for _, n := range m.Numbers() {
		out = append(out, n.String())
	}
	for _, i := range m.Interfaces {
		out = append(out, i.Name)
	}
	return out, cobra.ShellCompDirectiveNoFileComp
}

// publishedWith adds the names of published models. With --cluster it offers only those.
func publishedWith(asked cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		f := cmd.Flags().Lookup("cluster")
		if f == nil {
			return asked(cmd, args, word)
		}
		if f.Changed {
			return blocktable.Names(), cobra.ShellCompDirectiveDefault
		}
		live, directive := asked(cmd, args, word)
		return append(live, blocktable.Names()...), directive
	}
}

// fromCoordinator completes names that it requests from the coordinator.
func fromCoordinator(env *cmdutil.Env, names source) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
		timeout := completionTimeout
		if f := cmd.Flag("timeout"); f != nil && f.Changed {
			if given, err := time.ParseDuration(f.Value.String()); err == nil && given > 0 {
				timeout = given
			}
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
		defer cancel()
		cmd.SetContext(ctx)
		// Log lines would be mixed into the completions.
		silent := &cmdutil.Env{Stdin: env.Stdin, Stdout: io.Discard, Stderr: io.Discard, ConfigFile: env.ConfigFile}
		o, err := silent.Connect(cmd)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer o.Disconnect()
		// A file name may contain control characters.
		return cmdutil.Map(names(ctx, o), output.Clean), cobra.ShellCompDirectiveNoFileComp
	}
}

// onlyFirst completes one argument.
func onlyFirst(f cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return f(cmd, args, word)
	}
}

// withFiles lets the shell complete with files where no name fits.
func withFiles(f cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		names, _ := f(cmd, args, word)
		return names, cobra.ShellCompDirectiveDefault
	}
}

// listed completes the last item of a comma-separated list. It adds no space after an item
// that ends with "=".
func listed(f cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		before := word[:strings.LastIndexByte(word, ',')+1]
		names, directive := f(cmd, args, word)
		out := make([]string, len(names))
		for i, n := range names {
			if strings.HasSuffix(n, "=") {
				directive |= cobra.ShellCompDirectiveNoSpace
			}
			out[i] = before + n
		}
		return out, directive
	}
}

func nodesOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Control.ListNodes(ctx, &pb.ListNodesRequest{})
	return cmdutil.Map(all.GetNodes(), func(s *pb.NodeStatus) string { return s.GetRecord().GetName() })
}

func modelsOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Control.ListModels(ctx, &pb.ListModelsRequest{})
	return cmdutil.Map(all.GetModels(), func(s *pb.ModelStatus) string { return s.GetRecord().GetName() })
}

func deploymentsOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Control.Status(ctx, &pb.StatusRequest{})
	return cmdutil.Map(all.GetDeployments(), func(s *pb.DeploymentStatus) string { return s.GetSpec().GetName() })
}

func streamsOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Streams.List(ctx, &pb.ListStreamsRequest{})
	return cmdutil.Map(all.GetStreams(), func(s *pb.StreamStatus) string { return s.GetSpec().GetName() })
}

func coordinatorsOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Coordinators.ListCoordinators(ctx, &pb.ListCoordinatorsRequest{})
	return cmdutil.Map(all.GetCoordinators(), func(s *pb.CoordinatorStatus) string { return s.GetRecord().GetName() })
}

func tokensOf(ctx context.Context, o *cmdutil.Client) []string {
	all, _ := o.Control.ListTokens(ctx, &pb.ListTokensRequest{})
	return cmdutil.Map(all.GetClients(), func(s *pb.ClientRecord) string { return s.GetName() })
}
