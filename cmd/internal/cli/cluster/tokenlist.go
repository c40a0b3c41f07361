// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// joinPrefix precedes the id of a join token in its name. No client's name has a colon.
const joinPrefix = "join:"

// listedToken is a client's token or a join token, without its secret.
type listedToken struct {
	Name      string    `json:"name"`
	Scopes    []string  `json:"scopes"`
	Created   time.Time `json:"created"`
	Expires   time.Time `json:"expires"`
	Expired   bool      `json:"expired"`
	Suspended bool      `json:"suspended,omitempty"`
	// Role and UsesLeft describe the machines that a join token admits.
	Role     string `json:"role,omitempty"`
	UsesLeft int    `json:"uses_left,omitempty"`
}

func describeTokens(all *pb.ListTokensResponse, now time.Time) []listedToken {
	tokens := []listedToken{}
	for _, c := range all.Clients {
		expires := time.Unix(c.ExpiresUnix, 0).UTC()
		tokens = append(tokens, listedToken{
			Name: c.Name, Scopes: append([]string{}, c.Scopes...), Created: time.Unix(c.CreatedUnix, 0).UTC(), Expires: expires,
			Expired: now.After(expires), Suspended: c.Suspended,
		})
	}
	for _, j := range all.JoinTokens {
		created, role := time.Unix(j.IssuedUnix, 0).UTC(), "agent"
		if j.Coordinator {
			role = "coordinator"
		}
		tokens = append(tokens, listedToken{
			Name: joinPrefix + j.Id, Scopes: []string{}, Created: created, Expires: created.Add(j.Ttl.AsDuration()),
			Role: role, UsesLeft: max(1, int(j.Uses)) - len(j.Users),
		})
	}
	return tokens
}

func (t listedToken) row() []string {
	scopes, expires := strings.Join(t.Scopes, ","), t.Expires.Format(time.DateOnly)
	switch {
	case t.Role != "":
		scopes, expires = "admits "+cmdutil.Pluralize(t.UsesLeft, t.Role), t.Expires.Format("2006-01-02 15:04 MST")
	case t.Expired:
		expires += " (expired)"
	case t.Suspended:
		expires += " (suspended)"
	}
	return []string{t.Name, scopes, t.Created.Format(time.DateOnly), expires}
}

func newTokenList(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the client tokens and join tokens",
		Long: `Lists the clients of the HTTPS API with their scopes, creation date and expiry date.
The dashboard's sessions are listed too, with "page-" in their names. Join tokens that
still admit a machine, including the dashboard's invitations, begin with "join:".
Secrets are not listed.`,
		Example: `# List the tokens.
distorch token list

# Print them for a script.
distorch token list -o json`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		answer, err := cmdutil.Call(cmd.Context(), o, "list tokens", o.Control.ListTokens, &pb.ListTokensRequest{})
		if err != nil {
			return err
		}
		tokens := describeTokens(answer, time.Now())
		if *format != output.Table {
			return output.Write(env.Stdout, *format, tokens)
		}
		return output.WriteTable(env.Stdout, []string{"NAME", "SCOPES", "CREATED", "EXPIRES"}, cmdutil.Map(tokens, listedToken.row))
	})
	return cmd
}

func newTokenRevoke(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "revoke NAME",
		Short: "Revoke a client's token or a join token",
		Long: `Revokes the token of a client of the HTTPS API, or ends a session of the dashboard,
with immediate effect. A client's sessions end with its token.

For a join token, give the name that "distorch token list" shows. Machines that have
joined with it stay in the cluster.`,
		Example: `# Revoke a token.
distorch token revoke comfy

# Then create a new one under the same name.
distorch token create --client comfy`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		request, revoked := &pb.RevokeTokenRequest{Client: args[0]}, "the token of client "+args[0]
		if id, isJoinToken := strings.CutPrefix(args[0], joinPrefix); isJoinToken && id != "" {
			request, revoked = &pb.RevokeTokenRequest{JoinTokenId: id}, "join token "+id
		}
		if _, err := cmdutil.Call(cmd.Context(), o, "revoke token", o.Control.RevokeToken, request); err != nil {
			return err
		}
		_, err := fmt.Fprintf(env.Stdout, "revoked %s\n", revoked)
		return err
	})
	return cmd
}

func newTokenResume(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "resume NAME...",
		Short: "Let a client's token work again after a restore",
		Long: `Ends the suspension of clients' tokens. "distorch restore" suspends a token if it cannot
tell whether you revoked it after the backup. A resumed client keeps its connection
line. A revoked token cannot be resumed.`,
		Example: `# Find the suspended tokens.
distorch token list

# Resume those that should have access.
distorch token resume comfy studio`,
		Args: func(cmd *cobra.Command, names []string) error {
			return cmdutil.Args(1, "NAME")(cmd, names[:min(1, len(names))])
		},
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, names []string) error {
		for _, name := range names {
			if _, err := cmdutil.Call(cmd.Context(), o, "resume token", o.Control.ResumeToken, &pb.ResumeTokenRequest{Client: name}); err != nil {
				return err
			}
			if _, err := fmt.Fprintf(env.Stdout, "resumed the token of client %s\n", name); err != nil {
				return err
			}
		}
		return nil
	})
	return cmd
}
