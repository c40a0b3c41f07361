// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// upCommand is `distorch up` and `distorch coordinator`.
type upCommand struct {
	*cmdutil.Env
	withAgent, noAgent bool
	readyFile          string
	join               string
	startup            *startupReporter
	served             atomic.Bool // the coordinator has been ready at least once
}

// addFlags adds the flags that `up` and `coordinator` share.
func (c *upCommand) addFlags(flags *pflag.FlagSet) {
	config.Flag(flags, "address", "address", "address, name or network interface at which other machines reach this one, for all of its ports (default: this machine alone)")
	config.Flag(flags, "listen", "coordinator.listen", "address of the coordinator's one port")
	config.Flag(flags, "advertise", "coordinator.advertise", "host:port at which others reach it (default: the listening address)")
	config.Flag(flags, "etcd", "coordinator.etcd.endpoints", "URLs of an etcd cluster to use instead of the embedded one")
	config.Flag(flags, "etcd-listen", "coordinator.etcd.client_listen", "address of the embedded etcd")
	config.Flag(flags, "etcd-peer-listen", "coordinator.etcd.peer_listen", "address of the embedded etcd for those of other coordinators, closed as long as there are none")
	config.Flag(flags, "etcd-advertise", "coordinator.etcd.advertise", "host:port at which others reach the embedded etcd (default: the coordinator's hosts)")
	config.Flag(flags, "comfy-listen", "comfy.listen", "address of ComfyUI's own API, such as 127.0.0.1:8188 (default: off)")
	addHealthFlag(flags)
	config.Flag(flags, "no-mdns", "coordinator.no_mdns", "do not tell the local network where the coordinator is, which --address does for ComfyUI")
	flags.StringVar(&c.readyFile, "ready-file", "", "write {\"address\",\"data_dir\"} to this file once everything answers")
	config.Flag(flags, "join-file", "coordinator.join_file", "file with a token of `distorch token create --for-coordinator`, to be another coordinator of that cluster; - reads standard input")
	config.Flag(flags, "join-kubernetes", "kubernetes.join", "in a pod: join the others of kubernetes.coordinators by the pod's service account")
	flags.StringVar(&c.join, "join", "", "that token itself (a file is safer: others on this machine see flags)")
}

func newUp(env *cmdutil.Env) *cobra.Command {
	c := &upCommand{Env: env, withAgent: true}
	cmd := &cobra.Command{
		Use:   "up",
		Short: "Run a coordinator, an etcd and an agent on this machine",
		Long: `Runs everything on this machine: a coordinator with its own certificate
authority, an etcd inside, and an agent. For other machines to join, say where
they reach this one: --address 192.168.1.10, a name, or a network interface such
as eth0. Then "distorch token create" makes the token that "distorch agent" joins
with on another machine.`,
		Args: cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return c.run(cmd) },
	}
	c.addFlags(cmd.Flags())
	addAgentFlags(cmd.Flags())
	config.Flag(cmd.Flags(), "agent-listen", "agent.listen", "address of the agent's one port")
	config.Flag(cmd.Flags(), "agent-advertise", "agent.advertise", "host:port at which other nodes reach the agent (default: where others reach the coordinator)")
	cmd.Flags().BoolVar(&c.noAgent, "no-agent", false, "run no agent on this machine")
	return cmd
}

func newCoordinator(env *cmdutil.Env) *cobra.Command {
	c := &upCommand{Env: env}
	cmd := &cobra.Command{
		Use:   "coordinator",
		Short: "Run a coordinator alone, with an etcd inside or beside it",
		Long: `Runs a coordinator with an etcd inside and no agent: the first one of a cluster or,
with a token of "distorch token create --for-coordinator", another one of a cluster that
there is:

  distorch coordinator --join-file token.txt --address 192.168.1.11

Any of them serves everybody. With three, each on a machine of its own, one may be
lost and nothing is: the others go on. The token is needed once; afterwards the
identity in --data-dir is enough. "distorch coordinators" shows them.`,
		Args: cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return c.run(cmd) },
	}
	c.addFlags(cmd.Flags())
	return cmd
}

func (c *upCommand) run(cmd *cobra.Command) error {
	cfg, log, err := c.LoadConfig(cmd)
	if err != nil {
		return err
	}
	c.startup = newStartupReporter(c.Env, cfg, log)
	return c.startup.restartable(c.serve(cmd, cfg))
}

func (c *upCommand) serve(cmd *cobra.Command, cfg *config.Config) error {
	log := c.startup.log
	if c.withAgent && !c.noAgent {
		if err := assemble.Check(cfg); err != nil {
			return cmdutil.UsageError(err)
		}
	}
	hosts, err := advertise.ForCoordinator(cmd.Context(), cfg)
	if err != nil {
		return cmdutil.UsageError(err)
	}
	parts := []string{componentCoordinator}
	if c.withAgent && !c.noAgent {
		parts = append(parts, componentAgent)
	}
	proc, err := openProcess(cmd.Context(), c.Env, cfg, log, parts...)
	if err != nil {
		return err
	}
	defer proc.close()
	dir := proc.dir
	cfg.DataDir = dir.Path() // absolute, for processes in another working directory
	token, err := readToken(c.Stdin, c.join, cfg.Coordinator.JoinFile)
	if err != nil {
		return err
	}
	if _, err := dir.Cluster(); token == "" && errors.Is(err, identity.ErrNotJoined) {
		if err := emptyTokenError(cmd.Flags(), cfg.Coordinator.JoinFile, componentCoordinator); err != nil { // do not create a new cluster by mistake
			return err
		}
	}
	if token != "" {
		if err := ha.Join(cmd.Context(), dir, token, false); err != nil {
			return explainJoinError(token, err)
		}
	}
	if cfg.Kubernetes.Join {
		if err := kubernetes.JoinPeers(cmd.Context(), cfg, dir, log); err != nil {
			return ignoreInterrupt(cmd.Context(), err)
		}
	}
	err = c.runComponents(cmd.Context(), cfg, proc, hosts)
	if errors.Is(err, store.ErrRemoved) && token != "" { // the coordinator was removed: rejoin with the token
		if again := ha.Join(cmd.Context(), dir, token, true); again != nil {
			err = fmt.Errorf("%w; the token does not bring it back: %w", err, again)
		} else {
			err = c.runComponents(cmd.Context(), cfg, proc, hosts)
		}
	}
	if errors.Is(err, store.ErrRemoved) && cfg.Kubernetes.Join && (c.DisableDrain() || c.served.Load()) { // a coordinator that has served does not wait
		var again bool
		if again, err = kubernetes.JoinPeersAgain(cmd.Context(), cfg, dir, c.served.Load(), err, log); again && err == nil {
			err = c.runComponents(cmd.Context(), cfg, proc, hosts)
		}
	}
	c.startup.wait()
	return ignoreInterrupt(cmd.Context(), err)
}

// runComponents runs the coordinator and, for `up`, this machine's agent.
func (c *upCommand) runComponents(parent context.Context, cfg *config.Config, proc *process, hosts *advertise.Tracker) error {
	dir, log := proc.dir, c.startup.log
	running, end := context.WithCancel(parent)
	defer end()
	g, ctx := errgroup.WithContext(running)
	g.Go(func() error {
		err := assemble.Coordinator{
			Drain: c.EnableDrain(), Agent: c.withAgent && !c.noAgent,
			Config: cfg, Dir: dir, Version: c.Version, Log: log, Reach: hosts, Started: proc.readiness(componentCoordinator), Metrics: proc.metrics,
			Ready: func(ctx context.Context, address string) {
				c.served.Store(true)
				if !c.withAgent || c.noAgent {
					c.announce(ctx, cfg, address)
					return
				}
				g.Go(func() error { return c.runAgent(ctx, cfg, proc, log, hosts, address) })
			},
		}.Run(ctx)
		if err == nil {
			end() // the coordinator was drained, so stop the agent too
		}
		return err
	})
	if err := g.Wait(); !errors.Is(err, context.Canceled) || parent.Err() != nil {
		return err
	}
	return nil
}

// runAgent runs this machine's agent. It needs no token, because this machine holds the CA.
func (c *upCommand) runAgent(ctx context.Context, cfg *config.Config, proc *process, log *slog.Logger, hosts *advertise.Tracker, coordinator string) error {
	dir := proc.dir
	if err := assemble.LocalAgent(ctx, dir, cfg.Agent.Name, time.Now()); err != nil {
		return err
	}
	return assemble.Agent{
		Config: cfg, Dir: dir, Version: c.Version, Log: log, Reach: hosts, Started: proc.readiness(componentAgent), Metrics: proc.metrics,
		During: c.startup.reportIfSlow, Demo: carried.DemoModel, Measuring: c.startup.calibrationProgress,
		Ready: func(string) { c.announce(ctx, cfg, coordinator) },
	}.Run(ctx)
}

func (c *upCommand) announce(ctx context.Context, cfg *config.Config, address string) {
	c.startup.progress.Line("distorch: coordinator ready at %s", address)
	writeReadyFile(c.startup.log, c.readyFile, address, cfg.DataDir)
	c.startup.suggestNextSteps(ctx, cfg, address)
}
