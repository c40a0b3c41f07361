// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package open implements `distorch open`: one-time links to the page, and the loopback proxy that
// serves the page without a certificate in the browser. Packages cli and quickstart import it.
package open

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/base/sameorigin"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// linkScopes returns the scopes that a link can have.
func linkScopes() []string {
	return []string{string(coordinator.ScopeWatch), string(coordinator.ScopeOperate), string(coordinator.ScopeInvite)}
}

// openCommand is `distorch open`.
type openCommand struct {
	*cmdutil.Env
	options        Options
	url            string
	phone          bool
	connectionFile string
	isPipe         bool
}

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	c := &openCommand{Env: env}
	cmd := &cobra.Command{
		Use:   "open",
		Short: "Open the cluster's dashboard in a browser",
		Long: `Opens the dashboard with a link that works once, for two minutes. The browser then
stays signed in for twelve hours. The command serves the page on 127.0.0.1 until you
press Ctrl-C, so the browser needs no certificate. Enter prints a new link.

On the coordinator's machine, the link may watch the cluster, operate it and invite
machines. Elsewhere, give a connection line with the scope watch. That link may only
watch. "distorch token list" shows the sessions, and "distorch token revoke" ends one.`,
		Example: `# Open the dashboard.
distorch open

# Print a link for the tunnel "ssh -L 7810:127.0.0.1:7810 server".
distorch open --print --port 7810

# Show a QR code for a phone. The coordinator needs the setting page.listen.
distorch open --phone`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	flags := cmd.Flags()
	flags.BoolVar(&c.options.Print, "print", false, "print the link and start no browser")
	flags.IntVar(&c.options.Port, "port", 0, "`port` on 127.0.0.1 that serves the page (default: a free one)")
	flags.StringSliceVar(&c.options.Scopes, "scopes", nil, "the link's `permissions`: watch, operate, invite (default: all that you have)")
	flags.StringVar(&c.url, "url", "", "print a link for the Ingress or proxy at this `address`, and exit; page.origins must list it")
	flags.BoolVar(&c.phone, "phone", false, "print a watch-only link to page.listen as a QR code, and exit")
	flags.StringVar(&c.connectionFile, "connection-file", "", "`file` with a connection line to use instead of the operator's identity; - reads standard input")
	flags.BoolVar(&c.isPipe, "pipe", false, "for the node pack: start no browser, and end when standard input closes")
	view := flags.String("view", "", "open this `view`: the part of a dashboard's address after #/, such as history")
	help.Advanced(flags, "scopes", "url", "pipe", "view")
	if err := cmd.RegisterFlagCompletionFunc("scopes", cobra.FixedCompletions(linkScopes(), cobra.ShellCompDirectiveNoFileComp)); err != nil {
		panic(err) // the flag exists and has no other completion
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c.options.Format, c.options.View = *format, parseView(*view)
		return c.run(cmd)
	}
	return []*cobra.Command{cmd}
}

// parseView returns the value of Options.View for a view, or for a whole address of the dashboard.
func parseView(text string) string {
	if _, fragment, found := strings.Cut(text, "#"); found {
		text = fragment
	}
	if text = strings.TrimPrefix(text, "/"); text == "" {
		return ""
	}
	return "/" + text
}

func (c *openCommand) run(cmd *cobra.Command) error {
	if err := c.checkFlags(); err != nil {
		return cmdutil.UsageError(err)
	}
	cluster, disconnect, err := c.connect(cmd)
	if err != nil {
		return err
	}
	defer disconnect()
	if c.isPipe {
		return serveUntilInputEnds(cmd.Context(), c.Env, cluster, c.options)
	}
	if c.url == "" && !c.phone {
		return Serve(cmd.Context(), c.Env, cluster, c.options)
	}
	if c.phone {
		c.options.Scopes = []string{string(coordinator.ScopeWatch)}
	}
	code, err := cluster.createCode(cmd.Context(), c.options.Scopes)
	if err != nil {
		return err
	}
	base, err := c.remoteBase(code)
	if err != nil {
		return cmdutil.UsageError(err)
	}
	link := newLink(base, code, c.options.View)
	if err := link.print(c.Env, c.options.Format); err != nil || !c.phone || c.options.Format != output.Table {
		return err
	}
	qr, err := drawQR(link.Link)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(output.Unfiltered(c.Stderr), "%sScan the code within two minutes. The phone may only watch, and its traffic is not encrypted.\n", qr)
	return err
}

func (c *openCommand) checkFlags() error {
	if port := c.options.Port; port < 0 || port > 65535 {
		return fmt.Errorf("--port %d: want 1 to 65535, or 0 for a free port", port)
	}
	if c.phone && c.url != "" || c.options.Port != 0 && (c.phone || c.url != "") {
		return errors.New("--port, --url and --phone each name another place for the page; give one of them")
	}
	if c.isPipe && (c.phone || c.url != "" || c.connectionFile == "-") {
		return errors.New("--pipe serves the page here and needs standard input; leave out --phone, --url and --connection-file -")
	}
	for _, scope := range c.options.Scopes {
		if err := output.OneOf(scope, linkScopes()); err != nil {
			return fmt.Errorf("--scopes %w", err)
		}
		if scope != string(coordinator.ScopeWatch) && (c.phone || c.connectionFile != "") {
			return fmt.Errorf("--scopes %s: a link for a phone or from a connection line may only watch; run `distorch open` on the coordinator's machine", scope)
		}
	}
	if c.url == "" {
		return nil
	}
	u, err := url.Parse(c.url)
	if err != nil || u.Hostname() == "" || u.User != nil || strings.ContainsAny(c.url, "?#") ||
		u.Scheme != "https" && (u.Scheme != "http" || !sameorigin.IsLoopback(u.Hostname())) {
		return fmt.Errorf("--url %.100q: want the page's HTTPS address, such as https://distorch.example.com", c.url)
	}
	return nil
}

// remoteBase returns the address of the page for --url or --phone.
func (c *openCommand) remoteBase(code *pb.CreateLinkResponse) (string, error) {
	if c.phone {
		i := slices.IndexFunc(code.PhoneUrls, func(address string) bool {
			return new(sameorigin.Policy).CheckHost(strings.TrimPrefix(address, "http://")) != nil
		})
		if i < 0 {
			return "", errors.New("--phone: the coordinator serves no page that a phone can reach; start it with --address and --page-listen :7805")
		}
		return code.PhoneUrls[i], nil
	}
	u, err := url.Parse(c.url)
	if err != nil {
		return "", err
	}
	if (sameorigin.Policy{Origins: code.Origins}).CheckHost(u.Host) != nil {
		return "", fmt.Errorf("--url %s: the coordinator would refuse this address; add %s://%s to its setting page.origins", c.url, u.Scheme, u.Host)
	}
	return c.url, nil
}

// connect reaches the cluster with the connection line, if one is given, or else as an operator.
func (c *openCommand) connect(cmd *cobra.Command) (cluster *Cluster, disconnect func(), err error) {
	cfg, _, err := c.LoadConfig(cmd)
	if err != nil {
		return nil, nil, err
	}
	if c.connectionFile != "" {
		line, err := client.ReadConnection(c.Stdin, c.connectionFile)
		if err != nil {
			return nil, nil, cmdutil.UsageError(fmt.Errorf("--connection-file %s: %w", c.connectionFile, err))
		}
		if cfg.Origin("client.coordinator").Source != "default" {
			line.Addresses = []string{cfg.Client.Coordinator}
		}
		cluster = asClient(line, cfg.Client.Timeout)
		return cluster, cluster.upstream.CloseIdleConnections, nil
	}
	o, err := c.Connect(cmd)
	if err != nil {
		return nil, nil, err
	}
	return AsOperator(o), o.Disconnect, nil
}
