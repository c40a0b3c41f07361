// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/blobs"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

type leaveView struct {
	Cluster string `json:"cluster"`
	Node    string `json:"node,omitempty"`
	Name    string `json:"node_name,omitempty"`
	NodeID  string `json:"node_id,omitempty"`
	Told    bool   `json:"told"` // the coordinator knows
	Ended   bool   `json:"ended"`
	Note    string `json:"note,omitempty"`
}

func newLeave(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "leave",
		Short: "Take this machine out of its cluster",
		Long: `Removes this machine from its cluster and deletes its identity. Stop its agent or
coordinator first. Calibrations and your model files are kept. Afterwards "distorch
agent" can join any cluster with a token, and "distorch up" creates a new one.

If this machine is one of several coordinators, the others continue without it. If it
is the only coordinator, leaving destroys the cluster for all nodes, so --end-cluster
is required. Run "distorch backup FILE" first if you may want the cluster back.`,
		Example: `# Leave the cluster.
distorch leave

# On the only coordinator: destroy the cluster.
distorch leave --end-cluster`,
		Args: cmdutil.Args(0),
	}
	config.Flag(cmd.Flags(), "timeout", "client.timeout", "time limit for each request to the coordinator")
	help.Advanced(cmd.Flags(), "timeout")
	format := cmdutil.AddOutputFlag(cmd)
	end := cmd.Flags().Bool("end-cluster", false, "on a coordinator's machine: permanently delete the cluster's certificate authority and state")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, _, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		v, err := leaveCluster(cmd.Context(), cfg, *end)
		if err != nil {
			return err
		}
		if v.Note != "" && *format == output.Table {
			fmt.Fprintf(env.Stderr, "distorch: %s\n", v.Note)
		}
		return env.PrintLine(*format, v, v.summary())
	}
	return cmd
}

// leaveCluster removes the stopped machine from its cluster, and deletes its identity.
func leaveCluster(ctx context.Context, cfg *config.Config, endsCluster bool) (v leaveView, _ error) {
	dir, err := openJoinedDir(cfg)
	if err != nil {
		return v, err
	}
	locks, err := lockComponents(dir, componentCoordinator, componentAgent, componentEtcd)
	if err != nil {
		return v, err
	}
	defer func() { _ = unlock(locks) }() // nothing was written to them
	cluster, err := dir.Cluster()
	if err != nil {
		return v, err
	}
	v.Cluster = cluster.ID
	if creds, err := dir.Load(identity.SlotNode); err == nil {
		v.Node, v.Name, v.NodeID = creds.Self().Name, creds.Self().Name, creds.Self().ID
	}
	ca, err := dir.CA()
	switch {
	case err == nil && !endsCluster && cmdutil.FileExists(filepath.Join(dir.Path(), backup.OthersFile)):
		if err := removeOwnCoordinator(ctx, cfg, dir); err != nil {
			return v, fmt.Errorf("cannot remove this coordinator from cluster %s: %w; `distorch leave --end-cluster` leaves without notifying the others", ca.Cluster(), err)
		}
		v.Told = true
	case err == nil && !endsCluster:
		return v, cmdutil.UsageError(fmt.Errorf("this machine is the only coordinator of cluster %s, so leaving destroys the cluster for all nodes; save it with `distorch backup FILE`, then run `distorch leave --end-cluster`", cluster.ID))
	case err == nil:
		v.Ended = true
	case !errors.Is(err, identity.ErrNotJoined):
		return v, err
	case endsCluster:
		return v, cmdutil.UsageError(errors.New("--end-cluster: this machine is not a coordinator; run `distorch leave` without the flag"))
	case v.Node != "":
		v.deregister(ctx, cfg)
	}
	return v, clearClusterState(dir)
}

// removeOwnCoordinator asks another coordinator to remove this one.
func removeOwnCoordinator(ctx context.Context, cfg *config.Config, dir identity.Dir) error {
	creds, err := dir.Load(identity.SlotCoordinator)
	if err != nil {
		return err
	}
	conn, err := client.Connect(ctx, client.Config{DataDir: cfg.DataDir, Timeout: cfg.Client.Timeout})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, cfg.Client.Timeout)
	defer cancel()
	_, err = conn.Coordinators.RemoveCoordinator(ctx, &pb.RemoveCoordinatorRequest{Name: creds.Self().ID})
	if status.Code(err) == codes.NotFound {
		err = nil // they had removed it before
	}
	return errors.Join(cmdutil.FromRPC("", err), conn.Close())
}

// deregister removes the node from the cluster. If no coordinator answers, it sets v.Note and the
// machine still leaves.
func (v *leaveView) deregister(ctx context.Context, cfg *config.Config) {
	asNode := client.Config{DataDir: cfg.DataDir, Slot: identity.SlotNode, Timeout: cfg.Client.Timeout}
	err := func() error {
		conn, err := client.Connect(ctx, asNode)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, cfg.Client.Timeout)
		defer cancel()
		_, err = conn.Control.RemoveNode(ctx, &pb.RemoveNodeRequest{Name: v.Node})
		if asNode.Address = conn.Address; status.Code(err) == codes.Unavailable && isRefused(ctx, asNode) {
			err = nil // the revocation closed the connection before the response
		}
		return errors.Join(cmdutil.FromRPC("", err), conn.Close())
	}()
	if v.Told = err == nil; !v.Told {
		v.Note = fmt.Sprintf("cannot notify the coordinator (%s); run `distorch nodes remove %s` on its machine", cmdutil.OneLine(err), v.Node)
	}
}

// isRefused reports whether a coordinator answers and rejects the identity.
func isRefused(ctx context.Context, cfg client.Config) bool {
	conn, err := client.Connect(ctx, cfg)
	if err == nil {
		_ = conn.Close() // no call was made
	}
	return err != nil && !errors.Is(err, client.ErrUnreachable)
}

func (v *leaveView) summary() string {
	switch {
	case v.Ended:
		return "cluster " + v.Cluster + " ended"
	case v.Node != "":
		return "node " + v.Node + " left cluster " + v.Cluster
	}
	return "left cluster " + v.Cluster
}

// clearClusterState removes the identities and the cluster's state from a data directory.
func clearClusterState(dir identity.Dir) error {
	// A service's settings name the file of its token, which may be for more machines.
	if file := filepath.Join(dir.Path(), tokenFile); cmdutil.FileExists(file) {
		if err := os.Truncate(file, 0); err != nil {
			return err
		}
	}
	if err := dir.Forget(); err != nil {
		return err
	}
	// Calibrations and checkpoint hashes belong to the machine, so they are kept.
	// So are the user's uploads, results and workflows.
	names := []string{
		"etcd", backup.OthersFile, "blobs", "patches", "copies", "history", "results", "guest-kernels", savedFlagsFile,
		advertise.CoordinatorFile, advertise.AgentFile,
	}
	for _, name := range blobs.ClusterState() {
		names = append(names, filepath.Join(blobs.Folder, name))
	}
	for _, name := range names {
		if err := os.RemoveAll(filepath.Join(dir.Path(), name)); err != nil {
			return err
		}
	}
	return nil
}
