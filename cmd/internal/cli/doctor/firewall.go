// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/examine"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/firewall"
)

func newFirewall(env *cmdutil.Env) *cobra.Command {
	const example = `# Let the other PCs of your home network connect.
distorch firewall allow`
	allow := &cobra.Command{
		Use:   "allow",
		Short: "Allow this program in Windows Firewall",
		Long: `Deletes the inbound rules of Windows Firewall that block this program, and allows it
for the local subnet of private networks. Windows asks once for an administrator's
consent. Run it again after you move the program to another folder.

On other systems it changes nothing. It fails with the commands for that system.`,
		Example: example,
		Args:    cmdutil.Args(0),
	}
	noPrompt := allow.Flags().Bool("no-prompt", false, "fail instead of asking for an administrator's consent")
	homeNetwork := allow.Flags().String("home-network", "", "for the setup screen: also make the network with this `id` private")
	help.Advanced(allow.Flags(), "home-network")
	allow.RunE = func(cmd *cobra.Command, _ []string) error {
		f, err := firewall.Open()
		if errors.Is(err, errors.ErrUnsupported) {
			system := examine.Cards(cmd.Context(), examine.Config{}).System()
			commands := cmdutil.Map([]string{"7800", "7801", "7802"}, func(port string) string { return diagnose.OpenPort(system, port) })
			return cmdutil.UsageError(fmt.Errorf("this command changes only Windows Firewall. A node needs port 7800, and a coordinator also 7801 and 7802. On this system: %s", strings.Join(slices.Compact(commands), "; ")))
		}
		if err != nil {
			return err
		}
		if *homeNetwork != "" {
			return f.AllowAtHome(cmd.Context(), *homeNetwork, !*noPrompt)
		}
		return allowProgram(cmd.Context(), env.Stdout, f, !*noPrompt)
	}
	group := cmdutil.Group(&cobra.Command{Use: "firewall", Short: "Let other PCs connect through Windows Firewall", Example: example})
	group.AddCommand(allow, newFirewallRemove(env))
	return group
}

func newFirewallRemove(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove",
		Short: "Delete this program's rules from Windows Firewall",
		Long: `Deletes the inbound rules of Windows Firewall that name this program's file. Windows
asks once for an administrator's consent. On other systems the command fails.`,
		Example: `# Undo "distorch firewall allow".
distorch firewall remove`,
		Args: cmdutil.Args(0),
	}
	noPrompt := cmd.Flags().Bool("no-prompt", false, "fail instead of asking for an administrator's consent")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		f, err := firewall.Open()
		if errors.Is(err, errors.ErrUnsupported) {
			return cmdutil.UsageError(errors.New("this command changes only Windows Firewall; distorch creates no rules on this system"))
		}
		if err == nil {
			err = f.Remove(cmd.Context(), !*noPrompt)
		}
		if err == nil {
			_, err = fmt.Fprintf(env.Stdout, "%s has no inbound rules\n", output.Clean(f.Program))
		}
		return err
	}
	return cmd
}

// allowProgram sets the rule and prints the resulting state, because a public network stays closed.
func allowProgram(ctx context.Context, w io.Writer, f firewall.Firewall, mayPrompt bool) error {
	if err := f.Allow(ctx, mayPrompt); err != nil {
		return err
	}
	p := &cmdutil.Printer{W: w}
	p.Line("%s is allowed for the local subnet of private networks", output.Clean(f.Program))
	writeFindings(p, diagnose.Firewall(f.Read(ctx), ""), output.Columns(w))
	return p.Err
}
