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
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/setup"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// upCommand is `distorch up` and `distorch coordinator`.
type upCommand struct {
	*cmdutil.Env
	withAgent, noAgent bool
	forget             bool
	flagsToSave        *pflag.FlagSet // nil: this start is not remembered
	readyFile          string
	join               string
	comfyAddress       string // of the ComfyUI remote worker endpoint; empty if it is off
	startup            *startupReporter
	served             atomic.Bool // the coordinator has been ready at least once
}

// addFlags adds the flags that `up` and `coordinator` share.
func (c *upCommand) addFlags(flags *pflag.FlagSet) {
	config.Flag(flags, "address", "address", "IP `address`, host name or network interface at which other machines reach this one (default: only this machine can connect)")
	config.Flag(flags, "listen", "coordinator.listen", "`ip:port` that the coordinator listens on")
	config.Flag(flags, "advertise", "coordinator.advertise", "`host:port` at which other machines reach the coordinator (default: the listen address)")
	config.Flag(flags, "etcd", "coordinator.etcd.endpoints", "`urls` of an external etcd cluster to use instead of the embedded one")
	config.Flag(flags, "etcd-listen", "coordinator.etcd.client_listen", "`ip:port` at which agents reach etcd")
	config.Flag(flags, "etcd-peer-listen", "coordinator.etcd.peer_listen", "`ip:port` for etcd replication between coordinators; closed while there is only one")
	config.Flag(flags, "etcd-advertise", "coordinator.etcd.advertise", "`host:port` at which other machines reach etcd (default: the coordinator's hosts)")
	config.Flag(flags, "comfy-listen", "comfy.listen", "`ip:port` of the ComfyUI remote worker endpoint, which serves ComfyUI's API, such as 127.0.0.1:8288 (default: off)")
	config.Flag(flags, "comfy-max-upload-size", "comfy.max_upload_size", "`size` limit of one upload to the ComfyUI remote worker endpoint, such as 2GB")
	config.Flag(flags, "page-listen", "page.listen", "`ip:port` on which to serve a watch-only dashboard for phones over plain HTTP, such as :7805 (default: off)")
	addHealthFlag(flags)
	config.Flag(flags, "no-mdns", "coordinator.no_mdns", "do not announce the coordinator by mDNS; with --address it is announced so that agents and ComfyUI find it")
	flags.StringVar(&c.readyFile, "ready-file", "", "write the address and the data directory as JSON to this `file` once the process is ready")
	config.Flag(flags, "join-file", "coordinator.join_file", "`file` with a token from 'distorch token create --for-coordinator', to join that cluster as another coordinator; - reads standard input")
	config.Flag(flags, "join-kubernetes", "kubernetes.join", "in a Kubernetes pod: join the coordinators in kubernetes.coordinators with the pod's service account")
	flags.StringVar(&c.join, "join", "", "the coordinator `token` itself; prefer --join-file, because other users of this machine can see flags")
	help.Advanced(flags, "listen", "advertise", "etcd", "etcd-listen", "etcd-peer-listen", "etcd-advertise", "page-listen", "health-listen", "no-mdns", "ready-file", "join-kubernetes", "join")
}

func newUp(env *cmdutil.Env) *cobra.Command {
	c := &upCommand{Env: env, withAgent: true}
	cmd := &cobra.Command{
		Use:   "up",
		Short: "Start a cluster on this machine: a coordinator and a node",
		Long: `Runs a coordinator and an agent in one process. The coordinator has its own
certificate authority, and keeps the cluster's state in an embedded etcd. The first
start measures this machine's speed. Then the command prints what to type next.

By default only this machine can connect. For other machines to join, pass --address
and open TCP ports 7800 to 7802. Then run "distorch token create" here and "distorch
agent" there. With an IP address, the ports serve that address and loopback. With a
host name or an interface such as eth0, they serve all interfaces. The cluster follows
address changes, and this machine keeps working without a network. Behind NAT, forward
the three ports and give the outside address with --advertise HOST:7801 instead.

The flags for addresses, models and the node's name and limits are remembered, so the
next start needs none. A new value replaces the remembered one, and --forget discards
all. Nothing is remembered with --config.

On a terminal only warnings and errors are logged, unless --log-level or --log-format
is given. Ctrl-C stops the process at once. SIGTERM first finishes the model calls in
progress, for at most 25 s (the stop_within setting). The exit code is 0 in both
cases.`,
		Example: `# Run on this machine only.
distorch up --models ~/models

# Let other PCs join, and use the models of your ComfyUI.
distorch up --address 192.168.1.10 --comfyui ~/ComfyUI`,
		Args: cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return c.run(cmd) },
	}
	c.addFlags(cmd.Flags())
	addAgentFlags(cmd.Flags())
	config.Flag(cmd.Flags(), "agent-listen", "agent.listen", "`ip:port` that the agent listens on")
	config.Flag(cmd.Flags(), "agent-advertise", "agent.advertise", "`host:port` at which other nodes reach the agent (default: the coordinator's first host)")
	cmd.Flags().BoolVar(&c.noAgent, "no-agent", false, "run only the coordinator")
	cmd.Flags().BoolVar(&c.forget, "forget", false, "discard the flags that are remembered from earlier starts")
	help.Advanced(cmd.Flags(), "agent-listen", "agent-advertise", "no-agent", "join-file")
	return cmd
}

func newCoordinator(env *cmdutil.Env) *cobra.Command {
	c := &upCommand{Env: env}
	cmd := &cobra.Command{
		Use:   "coordinator",
		Short: "Run a coordinator without a node on this machine",
		Long: `Runs a coordinator without an agent. Without a token, the first start creates a new
cluster. With a token from "distorch token create --for-coordinator", it joins an
existing cluster as another coordinator. The token is needed only once.

Every coordinator serves all clients, and one of them is the leader. Three
coordinators on separate machines tolerate the failure of one. With two, the second
has a copy of the state but no vote, so only the first is essential. "distorch
coordinators" lists them.

Addresses, logging and signals work as for "distorch up". Flags are not remembered.`,
		Example: `# Create a cluster whose first machine does not compute.
distorch coordinator --address 192.168.1.10

# Join an existing cluster as another coordinator.
distorch coordinator --join-file token.txt --address 192.168.1.11`,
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
	return runSupervised(cmd, c.Env, cfg.Coordinator.JoinFile, func() error {
		return c.startup.restartable(c.startup.closeLog(c.serve(cmd, cfg)))
	})
}

// applySavedFlags returns cfg with the remembered flags of `up`. A configuration file takes their place.
func (c *upCommand) applySavedFlags(cmd *cobra.Command, cfg *config.Config) (*config.Config, error) {
	if !c.withAgent || c.ConfigFile != "" {
		return cfg, nil
	}
	if c.flagsToSave = cmd.Flags(); c.forget {
		return cfg, nil
	}
	line, err := restoreFlags(cmd.Flags(), cfg)
	if err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("%w; start with --forget and your flags", setup.DamagedFlagsError{Err: err}))
	}
	if line == "" {
		return cfg, nil
	}
	c.startup.progress.Line("distorch: using %s from the last start; --forget discards them", line)
	cfg, _, err = c.LoadConfig(cmd)
	return cfg, err
}

func (c *upCommand) serve(cmd *cobra.Command, cfg *config.Config) error {
	log := c.startup.log
	cfg, err := c.applySavedFlags(cmd, cfg)
	if err != nil {
		return err
	}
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
	c.startup.recordLog(dir, c.Version)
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
		join := func() error { return ha.Join(cmd.Context(), dir, token, false) }
		if err := joinWithRetries(cmd.Context(), c.startup.log, token, join); err != nil {
			return ignoreInterrupt(cmd.Context(), err)
		}
	}
	if cfg.Kubernetes.Join {
		if err := kubernetes.JoinPeers(cmd.Context(), cfg, dir, log); err != nil {
			return ignoreInterrupt(cmd.Context(), err)
		}
	}
	err = c.runComponents(cmd.Context(), cfg, proc, hosts)
	if errors.Is(err, store.ErrRemoved) && token != "" { // the coordinator was removed: rejoin with the token
		join := func() error { return ha.Join(cmd.Context(), dir, token, true) }
		if again := joinWithRetries(cmd.Context(), c.startup.log, token, join); again != nil {
			err = fmt.Errorf("%w; rejoining with the token failed: %w", err, again)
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
			ComfyListening: func(address string) { c.comfyAddress = address },
			Ready: func(ctx context.Context, address string) {
				c.served.Store(true)
				if !c.withAgent || c.noAgent {
					c.announce(ctx, cfg, address)
					return
				}
				g.Go(func() error { return c.runAgent(ctx, cfg, proc, c.startup.logOfAgent(), hosts, address) })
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
	if c.flagsToSave != nil {
		if err := saveFlags(c.flagsToSave, cfg.DataDir); err != nil {
			c.startup.log.Warn("cannot save the flags; give them again at the next start", "error", err)
		}
	}
	c.startup.progress.Line("distorch: coordinator ready at %s", address)
	if c.comfyAddress != "" {
		c.startup.progress.Line("distorch: %s", cmdutil.DescribeEndpoint(c.comfyAddress))
	}
	writeReadyFile(c.startup.log, c.readyFile, address, cfg.DataDir)
	service := "up"
	if !c.withAgent {
		service = componentCoordinator
	}
	c.startup.suggestNextSteps(ctx, cfg, address, service)
}
