// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/setup"
	"github.com/distorch/distorch/transport/identity"
)

func newRemove(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove",
		Short: "Delete the files that distorch created on this PC",
		Long: `Lists the files that distorch created on this PC, and asks for confirmation. It then
leaves the cluster and deletes them. On the only coordinator, that ends the cluster.

Your models, workflows and images are kept. So are the node pack's folder and the
program that you downloaded. Stop "distorch up" or "distorch agent" first. A node that
ComfyUI or "distorch setup" runs is stopped for you.`,
		Example: `# List the files, and delete them after confirmation.
distorch remove`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 {
				return cmdutil.UsageError(errors.New("distorch remove takes no arguments, and removes distorch from this PC; " + help.Hint("remove")))
			}
			return nil
		},
	}
	isConfirmed := cmd.Flags().Bool("yes", false, "do not ask for confirmation")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		options, err := loadSetupOptions(env, cmd)
		if err != nil {
			return err
		}
		items, err := setup.ListCreated(cmd.Context(), options)
		if err != nil {
			return err
		}
		p := &cmdutil.Printer{W: env.Stdout}
		if len(items) == 0 {
			p.Line("nothing to remove: distorch has no files in %s", options.Config.DataDir)
			return p.Err
		}
		p.Line("This removes:")
		for _, item := range items {
			p.Line("  %s", output.Clean(item))
		}
		if !*isConfirmed && !askToRemove(cmd.Context(), env) {
			return errors.New("nothing was removed; answer yes, or pass --yes")
		}
		notes, err := setup.Remove(cmd.Context(), options)
		if err != nil {
			return err
		}
		for _, line := range append(notes, "distorch was removed from this PC") {
			p.Line("%s", output.Clean(line))
		}
		return p.Err
	}
	return cmd
}

// askToRemove returns false at the end of the input or of ctx.
func askToRemove(ctx context.Context, env *cmdutil.Env) bool {
	fmt.Fprintln(env.Stderr, "Remove them? Type yes or no.")
	lines := make(chan string)
	go readLines(ctx, env.Stdin, lines)
	select {
	case line := <-lines:
		answer := normalizeAnswer(line)
		return answer == "yes" || answer == "y"
	case <-ctx.Done():
		return false
	}
}

// leaveOrEndCluster implements setup.Options.Leave. The only coordinator ends its cluster.
func leaveOrEndCluster(ctx context.Context, cfg *config.Config) (note string, _ error) {
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return "", err
	}
	if _, damage := dir.Cluster(); damage != nil {
		return "No other PC was notified: " + damage.Error(), clearClusterState(dir)
	}
	has := func(name string) bool { return cmdutil.FileExists(filepath.Join(cfg.DataDir, name)) }
	v, err := leaveCluster(ctx, cfg, has("ca.key") && !has(backup.OthersFile))
	if v.Note != "" {
		note = fmt.Sprintf("The other PC did not answer. If it still uses distorch, it lists %s until you click \"Remove %[1]s\" there. In a terminal there, run `distorch nodes remove %[1]s` instead.", v.Node)
	}
	return note, err
}
