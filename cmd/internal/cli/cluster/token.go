// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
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
	root.AddCommand(newTokenCreate(env), newTokenList(env), newTokenRevoke(env), newTokenResume(env))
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
		_, err = fmt.Fprintf(stderr, hint, v.File, cmdutil.AgentJoinCommand(name)+"\n"+cmdutil.ComfyUIHint+"\n"+cmdutil.GuestHint)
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
