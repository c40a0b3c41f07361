// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/transport/identity"
)

// inviterSearchTimeout is how long `distorch pair` searches for an inviting PC.
const inviterSearchTimeout = 15 * time.Second

type pairView struct {
	Name    string `json:"node_name"`         // of the new node
	Inviter string `json:"inviter,omitempty"` // only on the new node
}

// pairCommand is `distorch pair`.
type pairCommand struct {
	*cmdutil.Env
	format *output.Format
}

func newPair(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "pair [ADDRESS]",
		Short: "Add a PC to a cluster by comparing six digits",
		Long: `Adds a PC without copying a token. First run it on the PC where "distorch up" runs,
which then invites one PC for 10 minutes or three attempts. Then run it on the new PC,
which finds the invitation by mDNS, or at ADDRESS.

Both PCs show six digits. On each, type the digits that the other one shows. Afterwards,
"distorch agent" starts on the new PC without a token. Scripts use "distorch token
create" instead.`,
		Example: `# On the first PC, and then on the new PC.
distorch pair

# On the new PC, in a network without multicast.
distorch pair 192.168.1.10`,
		Args: cmdutil.Args(0, "ADDRESS"),
	}
	config.Flag(cmd.Flags(), "name", "agent.name", "on the new PC: `name` of its node (default: the host name, with a number if that is taken)")
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = (&pairCommand{Env: env, format: cmdutil.AddOutputFlag(cmd)}).run
	return cmd
}

func (c *pairCommand) run(cmd *cobra.Command, args []string) error {
	cfg, _, err := c.LoadConfig(cmd)
	if err != nil {
		return err
	}
	if err := cfg.CheckState(); err != nil {
		return cmdutil.UsageError(err)
	}
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(cmd.Context())
	defer cancel(nil)
	confirm := newDigitPrompt(ctx, c.Stdin, c.Stderr, cancel)
	if len(args) == 0 && cmdutil.FileExists(dir.CertFile(identity.SlotOperator)) {
		return c.invite(ctx, cmd, confirm)
	}
	if cmd.Flags().Changed("coordinator") {
		return cmdutil.UsageError(errors.New("--coordinator applies to the inviting PC; on the new PC, run `distorch pair ADDRESS`"))
	}
	err = c.join(ctx, dir, args, cfg.Agent.Name, confirm)
	switch {
	case errors.Is(err, pairing.ErrAlreadyMember), errors.Is(err, pairing.ErrAddress):
		return cmdutil.UsageError(err)
	case errors.Is(err, pairing.ErrUnreachable):
		return cmdutil.UnreachableError(err)
	}
	return err
}

func (c *pairCommand) invite(ctx context.Context, cmd *cobra.Command, confirm pairing.Confirm) error {
	if cmd.Flags().Changed("name") {
		return cmdutil.UsageError(errors.New("--name applies to the new PC, but this PC has a cluster and would invite; pass it on the new PC"))
	}
	o, err := c.Connect(cmd)
	if err != nil {
		return err
	}
	defer o.Disconnect()
	name, err := pairing.Invite(ctx, o.Pairing, pairing.Callbacks{
		Opened: func(addresses []string) {
			fmt.Fprintf(c.Stderr, "Inviting one PC at %s. Run `distorch pair` on it within 10 minutes.\n", strings.Join(addresses, ", "))
			if hostport.AllLocal(addresses) {
				fmt.Fprintln(c.Stderr, "distorch: other PCs cannot reach that address; restart `distorch up` with --address and this PC's IP address")
			}
		},
		Confirm: confirm,
		Failed: func(err error, attemptsLeft int) {
			fmt.Fprintf(c.Stderr, "distorch: %v (attempts left: %d)\n", err, attemptsLeft)
		},
	})
	if err != nil {
		return cmdutil.FromRPC("invite a PC", err)
	}
	return c.PrintLine(*c.format, pairView{Name: name}, "node "+name+" joined; start `distorch agent` there")
}

func (c *pairCommand) join(ctx context.Context, dir identity.Dir, args []string, name string, confirm pairing.Confirm) error {
	if err := pairing.CheckUnpaired(dir); err != nil {
		return err
	}
	if len(args) == 0 {
		fmt.Fprintln(c.Stderr, "Searching for an inviting PC.")
		address, err := findInviter(ctx, pairing.Discover)
		if err != nil {
			return err
		}
		args = []string{address}
	}
	joined, err := pairing.Join(ctx, dir, args[0], name, confirm)
	if err != nil {
		return err
	}
	return c.PrintLine(*c.format, pairView(joined), "paired with "+joined.Inviter+" as node "+joined.Name+"; now start `distorch agent`")
}

// findInviter returns the address of the only inviting PC.
func findInviter(ctx context.Context, discover func(context.Context) ([]pairing.Inviter, error)) (string, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, inviterSearchTimeout, cmdutil.UnreachableError(
		errors.New("found no inviting PC; run `distorch pair` where `distorch up` runs, then pass the address that it prints: `distorch pair ADDRESS`")))
	defer cancel()
	for {
		found, err := discover(ctx)
		switch {
		case err != nil:
			return "", fmt.Errorf("search by mDNS: %w; run `distorch pair ADDRESS` instead", err)
		case len(found) == 1:
			return found[0].Address, nil
		case len(found) > 1:
			choices := cmdutil.Map(found, func(i pairing.Inviter) string { return "`distorch pair " + i.Address + "` for " + i.Name })
			return "", cmdutil.UsageError(fmt.Errorf("several PCs are inviting; run %s", strings.Join(choices, ", or ")))
		case !backoff.Sleep(ctx, time.Second):
			return "", context.Cause(ctx)
		}
	}
}
