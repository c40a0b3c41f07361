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

// clientView is a client's token, without its secret.
type clientView struct {
	Name    string    `json:"name"`
	Scopes  []string  `json:"scopes"`
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
	Expired bool      `json:"expired"`
}

func newTokenList(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the tokens of the HTTPS endpoint's clients",
		Args:  cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, _ []string) error {
		answer, err := cmdutil.Call(cmd.Context(), o, "list tokens", o.Control.ListTokens, &pb.ListTokensRequest{})
		if err != nil {
			return err
		}
		views := []clientView{}
		for _, c := range answer.Clients {
			expires := time.Unix(c.ExpiresUnix, 0).UTC()
			views = append(views, clientView{c.Name, append([]string{}, c.Scopes...), time.Unix(c.CreatedUnix, 0).UTC(), expires, time.Now().After(expires)})
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, views)
		}
		rows := [][]string{}
		for _, v := range views {
			expires := v.Expires.Format(time.DateOnly)
			if v.Expired {
				expires += " (expired)"
			}
			rows = append(rows, []string{v.Name, strings.Join(v.Scopes, ","), v.Created.Format(time.DateOnly), expires})
		}
		return output.WriteTable(env.Stdout, []string{"CLIENT", "SCOPES", "CREATED", "EXPIRES"}, rows)
	})
	return cmd
}

func newTokenRevoke(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "revoke NAME",
		Short: "End the token of a client of the HTTPS endpoint, at once",
		Args:  cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "revoke token", o.Control.RevokeToken, &pb.RevokeTokenRequest{Client: args[0]}); err != nil {
			return err
		}
		_, err := fmt.Fprintf(env.Stdout, "the token of client %s works no longer\n", args[0])
		return err
	})
	return cmd
}
