// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	defaultTokenTTL = 24 * time.Hour
	clientTokenTTL  = 365 * 24 * time.Hour
	maxTokenBytes   = 4096
	maxUses         = 1000
)

// tokenView has the token, or the file that it was written to.
type tokenView struct {
	Token  string   `json:"token,omitempty"`
	File   string   `json:"file,omitempty"`
	TTL    float64  `json:"ttl_seconds"`
	Client string   `json:"client,omitempty"`
	Scopes []string `json:"scopes,omitempty"`
	Uses   uint32   `json:"uses,omitempty"` // machines that may join with it
	// Coordinator is true if machines join as coordinators.
	Coordinator bool `json:"coordinator,omitempty"`
	// Caution explains why other machines cannot use the token.
	Caution string `json:"caution,omitempty"`
}

func newToken(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "token",
		Short: "Create tokens for joining machines and for ComfyUI",
		Example: `# Create a token for another PC.
distorch token create --out token.txt

# Create a connection line for ComfyUI's node pack.
distorch token create --client comfyui`,
	})
	root.AddCommand(newTokenCreate(env), newTokenList(env), newTokenRevoke(env))
	return root
}

func newTokenCreate(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Create a token for a new machine or a client",
		Long: `Creates a token with which one machine can join through "distorch agent --join-file".
It is valid for 24 hours by default, and for 30 days at most. The token is a secret.
The command warns if other machines cannot reach the addresses in it.

With --for-coordinator, the machine joins as another coordinator through "distorch
coordinator --join-file". It then holds the cluster's keys, so give this token only to
machines that you fully trust.

With --client, the command creates a connection line for a program that calls the
HTTPS API, such as ComfyUI's node pack. The line holds the addresses, the cluster's CA
and a secret. It is valid for one year by default and ten years at most, or until
"distorch token revoke".`,
		Example: `# Create a token for another PC.
distorch token create --out token.txt

# Create a connection line for ComfyUI's node pack.
distorch token create --client comfyui`,
		Args: cmdutil.Args(0),
	}
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	ttl := defaultTokenTTL
	cmd.Flags().Var((*cmdutil.Days)(&ttl), "ttl", "how long the token is valid, such as 12h or 30d; with --client the default is 365d")
	client := cmd.Flags().String("client", "", "create a connection line for the client with this `name`")
	scopes := cmd.Flags().StringSlice("scopes", nil, "the client's `permissions`: run, deploy, lend, record, watch (default: all but watch)")
	uses := cmd.Flags().Int("uses", 1, "`number` of machines that may join with the token, at most 1000")
	other := cmd.Flags().Bool("for-coordinator", false, "create a token for another coordinator instead of a node")
	out := cmd.Flags().String("out", "", "write the token to this new `file`, readable only by you; - is standard output")
	force := cmd.Flags().Bool("force", false, "overwrite the file of --out")
	help.Advanced(cmd.Flags(), "scopes", "for-coordinator", "force")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		request := &pb.CreateTokenRequest{Client: *client, Scopes: *scopes, Coordinator: *other}
		if *out == "-" {
			*out = ""
		}
		if *out != "" && !*force && cmdutil.FileExists(*out) {
			return cmdutil.UsageError(fmt.Errorf("--out %s already exists; choose another name, or overwrite it with --force", *out))
		}
		if *client == "" && len(*scopes) > 0 {
			return cmdutil.UsageError(errors.New("--scopes applies to client tokens; add --client NAME"))
		}
		if err := setUses(request, *uses, cmd.Flags().Changed("uses")); err != nil {
			return cmdutil.UsageError(err)
		}
		if *client != "" && !cmd.Flags().Changed("ttl") {
			ttl = clientTokenTTL
		}
		request.Ttl = durationpb.New(ttl)
		o, err := env.Connect(cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		var file *cmdutil.OutFile
		if *out != "" { // fail before creating a token that cannot be saved
			if file, err = cmdutil.ReserveFile(cmd.Context(), *out, maxTokenBytes, 0o600); err != nil {
				return err
			}
			defer file.Abort()
		}
		answer, err := cmdutil.Call(cmd.Context(), o, "create token", o.Control.CreateToken, request)
		if err != nil {
			return err
		}
		if answer.Caution != "" {
			fmt.Fprintf(env.Stderr, "distorch: %s\n", answer.Caution)
		}
		v := tokenView{Token: answer.Token, TTL: ttl.Seconds(), Client: *client, Scopes: *scopes, Uses: request.Uses, Coordinator: *other, Caution: answer.Caution}
		if file != nil {
			if err := file.Commit([]byte(answer.Token + "\n")); err != nil {
				return err
			}
			v.Token, v.File = "", *out
		}
		return env.Print(*format, v, func(w io.Writer) error { return v.write(w, env.Stderr) })
	}
	return cmd
}

// write prints the token. For a token in a file, it prints the next step to stderr instead.
func (v tokenView) write(stdout, stderr io.Writer) (err error) {
	const hint = "distorch: copy %s to the other machine and run there: %s\n"
	switch name := filepath.Base(v.File); {
	case v.File == "":
		_, err = fmt.Fprintln(stdout, v.Token)
	case v.Caution != "" || v.Client != "":
	case v.Coordinator:
		_, err = fmt.Fprintf(stderr, hint, v.File, "distorch coordinator --join-file "+name+" --address ITS-ADDRESS")
	default:
		_, err = fmt.Fprintf(stderr, hint, v.File, cmdutil.AgentJoinCommand(name)+"\n"+cmdutil.ComfyUIHint)
	}
	return err
}

// setUses validates --uses and stores it in the request.
func setUses(request *pb.CreateTokenRequest, uses int, given bool) error {
	switch {
	case request.Client != "" && request.Coordinator:
		return errors.New("--client and --for-coordinator are both given; a token is for one of them")
	case uses < 1 || uses > maxUses:
		return fmt.Errorf("--uses %d: give the number of machines that may join with it, 1 to %d", uses, maxUses)
	case request.Client != "" && given:
		return errors.New("--uses is for machines that join; a client's token works until it expires or is revoked")
	case uses > 1:
		request.Uses = uint32(uses)
	}
	return nil
}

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
		Short: "List the client tokens",
		Long: `Lists the clients of the HTTPS API with their scopes, creation date and expiry date.
The dashboard's sessions are listed too, with "page-" in their names. Secrets and join
tokens are not listed.`,
		Example: `# List the clients.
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
		Short: "Revoke a client's token",
		Long: `Revokes the token of a client of the HTTPS API, or ends a session of the dashboard,
with immediate effect. A client's sessions end with its token.`,
		Example: `# Revoke a token.
distorch token revoke comfy

# Then create a new one under the same name.
distorch token create --client comfy`,
		Args: cmdutil.Args(1, "NAME"),
	}
	cmdutil.AddClientFlags(cmd)
	cmd.RunE = env.WithClient(func(cmd *cobra.Command, o *cmdutil.Client, args []string) error {
		if _, err := cmdutil.Call(cmd.Context(), o, "revoke token", o.Control.RevokeToken, &pb.RevokeTokenRequest{Client: args[0]}); err != nil {
			return err
		}
		_, err := fmt.Fprintf(env.Stdout, "revoked the token of client %s\n", args[0])
		return err
	})
	return cmd
}
