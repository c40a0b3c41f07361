// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"io"
	"net/http"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/farm/queueview"
)

func newComfyRoutes(env *cmdutil.Env) *cobra.Command {
	cmd := newRoutesCommand(env, nil, &cobra.Command{
		Use:   "routes",
		Short: "List the routes of node packs that the endpoint forwards",
		Long: `Some nodes call their pack's own HTTP routes, for a menu, a preview or a choice. The
ComfyUI remote worker endpoint forwards only the routes that you have allowed. This
command lists them, and those that were refused in the last 10 minutes.`,
		Example: `# List the allowed and the refused routes.
distorch comfy routes`,
		Args: cmdutil.Args(0),
	})
	cmd.AddCommand(newRoutesCommand(env, func(prefixes []string) queueview.RouteChange { return queueview.RouteChange{Allow: prefixes} }, &cobra.Command{
		Use:   "allow PREFIX...",
		Short: "Forward the routes of a node pack to the workers",
		Long: `Forwards every route whose path starts with PREFIX, with or without /api. The endpoint
has no tokens, so each of its clients can then call these routes. Some packs have routes
that write files or install software. The routes of ComfyUI-Manager and of distorch
cannot be allowed. The allowance survives restarts, and is in backups.`,
		Example: `# Allow all routes of rgthree-comfy, and the preview of VideoHelperSuite.
distorch comfy routes allow /rgthree /vhs/viewvideo`,
		Args: requirePrefixes,
	}), newRoutesCommand(env, func(prefixes []string) queueview.RouteChange { return queueview.RouteChange{Deny: prefixes} }, &cobra.Command{
		Use:   "deny PREFIX...",
		Short: "Stop forwarding the routes of a node pack",
		Long:  `Removes the allowed prefixes that start with PREFIX.`,
		Example: `# Refuse the routes of rgthree-comfy again.
distorch comfy routes deny /rgthree`,
		Args: requirePrefixes,
	}))
	return cmd
}

func requirePrefixes(cmd *cobra.Command, args []string) error {
	return cmdutil.Args(1, "PREFIX")(cmd, args[:min(len(args), 1)])
}

// newRoutesCommand completes a command that prints the routes. It first applies a change, unless that is nil.
func newRoutesCommand(env *cmdutil.Env, change func(prefixes []string) queueview.RouteChange, cmd *cobra.Command) *cobra.Command {
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		farm, err := env.ConnectFarmAsOperator(cmd)
		if err != nil {
			return err
		}
		defer farm.Close()
		method, body := http.MethodGet, any(nil)
		if change != nil {
			method, body = http.MethodPost, change(args)
		}
		var routes queueview.Routes
		if err := farm.JSON(cmd.Context(), method, "/v1/queue/routes", body, &routes); err != nil {
			return err
		}
		return env.Print(*format, routes, func(w io.Writer) error { return printRoutes(w, routes) })
	}
	return cmd
}

func printRoutes(w io.Writer, routes queueview.Routes) error {
	p := &cmdutil.Printer{W: w}
	if len(routes.Allowed) == 0 {
		p.Line("no route of a node pack is allowed")
	} else {
		p.Line("allowed: %s", strings.Join(routes.Allowed, " "))
	}
	if len(routes.Refused) > 0 {
		p.Line("refused: %s; `distorch comfy routes allow PREFIX` allows one", strings.Join(routes.Refused, " "))
	}
	return p.Err
}
