// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// AddClientFlags adds the flags of a command that calls a coordinator.
func AddClientFlags(cmd *cobra.Command) {
	config.Flag(cmd.Flags(), "coordinator", "client.coordinator", "`address` of a coordinator; without this flag, the addresses saved in the data directory are tried first")
	config.Flag(cmd.Flags(), "timeout", "client.timeout", "time limit for each request to the coordinator, except for those that compute")
	help.Advanced(cmd.Flags(), "coordinator", "timeout")
}

// ReconnectDelay is the time between two attempts to reach a coordinator.
const ReconnectDelay = 500 * time.Millisecond

// OutputFlagName is the long name of -o.
const OutputFlagName = "output"

// AddOutputFlag adds -o and returns its value.
func AddOutputFlag(cmd *cobra.Command) *output.Format {
	format := output.Table
	cmd.Flags().VarP(&format, "output", "o", "output format")
	return &format
}

// Client is a command's connection to a coordinator, authenticated as the operator.
type Client struct {
	*client.Conn
	Log     *slog.Logger
	Timeout time.Duration
	Notes   io.Writer // receives the coordinator's notes; nil discards them
	noted   string    // the last note that was printed

	RetryFor time.Duration // how long Call retries after the connection broke
}

// printNote prints the coordinator's note from a response header, unless it repeats the last one.
func (o *Client) printNote(header metadata.MD) {
	if note := strings.Join(header.Get(coordinator.NoteHeader), "; "); note != "" && note != o.noted && o.Notes != nil {
		o.noted = note
		fmt.Fprintf(o.Notes, "distorch: %s\n", output.Clean(note))
	}
}

// Connect connects to the configured coordinator. The caller must call Disconnect.
func (env *Env) Connect(cmd *cobra.Command) (*Client, error) {
	cfg, log, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	if cfg.Kubernetes.Join {
		if err := joinAsOperator(cmd.Context(), cfg, log); err != nil {
			return nil, err
		}
	}
	conn, err := client.Connect(cmd.Context(), clientConfig(cfg))
	if errors.Is(err, client.ErrUnreachable) {
		return nil, UnreachableError(err)
	}
	if err != nil {
		return nil, err
	}
	return &Client{Conn: conn, Log: log, Timeout: cfg.Client.Timeout, Notes: env.Stderr}, nil
}

func clientConfig(cfg *config.Config) client.Config {
	c := client.Config{DataDir: cfg.DataDir, Address: cfg.Client.Coordinator, Timeout: cfg.Client.Timeout}
	if cfg.Origin("client.coordinator").Source == "default" {
		c.Address, c.Default = "", cfg.Client.Coordinator
	}
	return c
}

// joinAsOperator gets an operator identity for a pod through its service account, unless it has one
// that is valid for another hour.
func joinAsOperator(ctx context.Context, cfg *config.Config, log *slog.Logger) error {
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return err
	}
	if creds, err := dir.Load(identity.SlotOperator); err == nil && time.Until(creds.NotAfter()) > time.Hour {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.Client.Timeout)
	defer cancel()
	err = kubernetes.JoinByAccount(ctx, cfg, dir, identity.SlotOperator, identity.RoleOperator, "", log)
	if err != nil && identity.Later(err) {
		return UnreachableError(err)
	}
	return err
}

// WithClient adapts run to cobra's RunE. It connects before the call and disconnects afterwards.
func (env *Env) WithClient(run func(cmd *cobra.Command, o *Client, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		o, err := env.Connect(cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		return run(cmd, o, args)
	}
}

// Disconnect closes the connection and logs a failure.
func (o *Client) Disconnect() {
	if err := o.Conn.Close(); err != nil {
		o.Log.Warn("close connection", "coordinator", o.Address, "error", err)
	}
}

// Call makes one RPC with the client's timeout. It retries for o.RetryFor while the connection is
// broken. What prefixes the error.
func Call[Q, A any](ctx context.Context, o *Client, what string, call func(context.Context, Q, ...grpc.CallOption) (A, error), q Q) (A, error) {
	for began := time.Now(); ; {
		answer, err := callOnce(ctx, o, what, call, q)
		if !IsBrokenConnection(err) || time.Since(began) >= o.RetryFor {
			return answer, err
		}
		if !backoff.Sleep(ctx, ReconnectDelay) {
			return answer, err
		}
	}
}

func callOnce[Q, A any](ctx context.Context, o *Client, what string, call func(context.Context, Q, ...grpc.CallOption) (A, error), q Q) (A, error) {
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	var header metadata.MD
	answer, err := call(ctx, q, grpc.Header(&header))
	if err == nil {
		o.printNote(header)
	}
	if err != nil {
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			err = UnreachableError(fmt.Errorf("coordinator %s did not answer in %s; raise --timeout to wait longer", o.Address, o.Timeout))
		}
		return answer, FromRPC(what, err)
	}
	return answer, nil
}

// PollInterval is the time between two status requests while waiting for a deployment.
const PollInterval = 200 * time.Millisecond

// FetchNodeNames asks the coordinator for the node names, keyed by node id.
func FetchNodeNames(cmd *cobra.Command, o *Client) (map[string]string, error) {
	answer, err := Call(cmd.Context(), o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	return NodeNames(answer.Nodes), nil
}

// NodeNames returns the node names, keyed by node id.
func NodeNames(nodes []*pb.NodeStatus) map[string]string {
	names := map[string]string{}
	for _, n := range nodes {
		names[n.GetRecord().GetId()] = n.GetRecord().GetName()
	}
	return names
}
