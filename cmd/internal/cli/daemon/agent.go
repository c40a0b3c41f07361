// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// addAgentFlags adds the flags that `agent` and `up` share.
func addAgentFlags(flags *pflag.FlagSet) {
	config.Flag(flags, "name", "agent.name", "`name` of this node (default: the host name)")
	config.Flag(flags, "memory", "agent.memory", "RAM that the agent may use, such as 6GB, of which it needs 96 MB itself (default: 90 % of the free RAM)")
	config.Flag(flags, "reserve", "agent.reserve", "part of --memory to keep free")
	config.Flag(flags, "donate", "agent.donate", "`size` of the part of --memory that may hold other nodes' offloaded weights, or none (default: all that this node does not use)")
	config.Flag(flags, "threads", "agent.threads", "`number` of compute threads (default: the cores divided by the agents on this machine)")
	config.Flag(flags, "device", "agent.devices", "`limits` for one device, such as 'cuda:1 off' or 'cuda:0 memory=8GB reserve=1GB'; 'sim:0 memory=2GiB h2d=4GB/s' simulates a GPU; repeat the flag for each device")
	config.Flag(flags, "cpu-isa", "agent.cpu_isa", "CPU instruction `set`: auto, avx512bf16, avx512, avx2 or generic")
	cmdutil.AddModelFlags(flags, "`folders` with model files; subfolders and links are searched too")
	config.Flag(flags, "comfy-worker", "agent.comfy_worker", "`port` of this machine's ComfyUI, such as 8188, to register as a worker of the ComfyUI remote worker endpoint (default: off)")
	help.Advanced(flags, "comfy-worker", "reserve", "donate", "threads", "cpu-isa")
}

// agentCommand is `distorch agent`.
type agentCommand struct {
	*cmdutil.Env
	join, readyFile string
}

func newAgent(env *cmdutil.Env) *cobra.Command {
	c := &agentCommand{Env: env}
	cmd := &cobra.Command{
		Use:   "agent",
		Short: "Join this machine to a cluster and run it as a node",
		Long: `Runs this machine as a node of a cluster. The agent reports the machine's devices and
model files, and runs the parts of models that the coordinator assigns to it.

The first start needs a join token from "distorch token create" on the coordinator's
machine. Later starts use the identity in the data directory, and wait for the
coordinator if it is not running yet. If the coordinator's address changes, the agent
finds it by mDNS. On a network without multicast, give it once with --coordinator.

Ctrl-C stops the agent at once. SIGTERM first moves its deployments to other nodes,
for at most 25 s (the stop_within setting). The exit code is 0 in both cases.`,
		Example: `# Join a cluster, using the models and the PyTorch of a local ComfyUI.
distorch agent --join-file token.txt --comfyui ~/ComfyUI

# Start again after joining, with at most 12 GB of RAM.
distorch agent --models /data/models --memory 12GB`,
		Args: cmdutil.Args(0),
		RunE: func(cmd *cobra.Command, _ []string) error { return c.run(cmd) },
	}
	flags := cmd.Flags()
	addAgentFlags(flags)
	config.Flag(flags, "address", "address", "IP `address`, host name or network interface at which other nodes reach this one (default: the address from which it reaches the coordinator)")
	config.Flag(flags, "listen", "agent.listen", "`ip:port` that the agent listens on, if --address is not enough")
	config.Flag(flags, "advertise", "agent.advertise", "`host:port` at which other nodes reach this one, if it differs from the listen address, as behind NAT")
	config.Flag(flags, "coordinator", "client.coordinator", "new `host:port` of a coordinator that has moved, if mDNS does not find it")
	flags.Lookup("coordinator").DefValue = "" // only the other commands use the default
	config.Flag(flags, "join-file", "agent.join_file", "`file` with a join token; - reads standard input")
	config.Flag(flags, "join-kubernetes", "kubernetes.join", "in a Kubernetes pod: join the coordinator at client.coordinator with the pod's service account instead of a token")
	flags.StringVar(&c.join, "join", "", "the join `token` itself; prefer --join-file, because other users of this machine can see flags")
	addHealthFlag(flags)
	flags.StringVar(&c.readyFile, "ready-file", "", "write the address and the data directory as JSON to this `file` once the node is registered")
	help.Advanced(flags, "listen", "advertise", "join-kubernetes", "join", "health-listen", "ready-file")
	return cmd
}

func (c *agentCommand) run(cmd *cobra.Command) error {
	cfg, log, err := c.LoadConfig(cmd)
	if err != nil {
		return err
	}
	kubernetes.SwitchToNVMLBuild(cmd.Context(), c.Version, log)
	startup := newStartupReporter(c.Env, cfg, log)
	return runSupervised(cmd, c.Env, cfg.Agent.JoinFile, func() error {
		return startup.restartable(startup.closeLog(c.serve(cmd, cfg, log, startup)))
	})
}

func (c *agentCommand) serve(cmd *cobra.Command, cfg *config.Config, log *slog.Logger, startup *startupReporter) error {
	if err := assemble.Check(cfg); err != nil { // before the single-use token is spent
		return cmdutil.UsageError(err)
	}
	proc, err := openProcess(cmd.Context(), c.Env, cfg, log, componentAgent)
	if err != nil {
		return err
	}
	defer proc.close()
	dir := proc.dir
	startup.recordLog(dir, c.Version)
	token, err := readToken(c.Stdin, c.join, cfg.Agent.JoinFile)
	if err != nil {
		return err
	}
	if _, err := dir.Load(identity.SlotNode); err != nil && (token != "" || cfg.Kubernetes.Join) {
		parsed, _ := identity.ParseToken(token) //nolint:errcheck // the join reports a bad token
		if err := advertise.CheckAgentPort(cmd.Context(), *cfg, dir, parsed.Addresses); err != nil {
			return err
		}
	}
	if token != "" {
		join := func() error { return assemble.JoinCluster(cmd.Context(), dir, token, cfg.Agent.Name) }
		if err := joinWithRetries(cmd.Context(), startup.log, token, join); err != nil {
			return ignoreInterrupt(cmd.Context(), err)
		}
	}
	if cfg.Kubernetes.Join {
		if err := kubernetes.JoinByAccount(cmd.Context(), cfg, dir, identity.SlotNode, identity.RoleAgent, cfg.Agent.Name, log); err != nil {
			return ignoreInterrupt(cmd.Context(), err)
		}
	}
	agent := assemble.Agent{
		Config: cfg, Dir: dir, Version: c.Version, Log: startup.logOfAgent(), Demo: carried.DemoModel, During: startup.reportIfSlow, Measuring: startup.calibrationProgress, Started: proc.readiness(componentAgent), Metrics: proc.metrics,
		Ready: func(address string) {
			writeReadyFile(log, c.readyFile, address, dir.Path())
			startup.agentReady(dir, address)
		},
	}
	agent.NotReady = func() { startup.isNotReady = true }
	agent.Drain = c.EnableDrain()
	err = agent.Run(cmd.Context())
	if errors.Is(err, store.ErrDenied) && token != "" { // the node was removed: rejoin with the token
		join := func() error { return assemble.JoinAgain(cmd.Context(), dir, token) }
		if again := joinWithRetries(cmd.Context(), startup.log, token, join); again != nil {
			log.Warn("cannot join again with the given token", "error", again)
		} else {
			err = agent.Run(cmd.Context())
		}
	}
	if errors.Is(err, store.ErrDenied) && cfg.Kubernetes.Join && c.DisableDrain() { // the cluster may have been recreated
		if err = kubernetes.JoinByAccount(cmd.Context(), cfg, dir, identity.SlotNode, identity.RoleAgent, cfg.Agent.Name, log); err == nil {
			agent.Drain = c.EnableDrain()
			err = agent.Run(cmd.Context())
		}
	}
	return ignoreInterrupt(cmd.Context(), explainAgentExit(err, cmd.Flags(), cfg, token, log))
}

// explainAgentExit replaces an error about the node's membership by one that names the fix. It returns other errors unchanged.
func explainAgentExit(err error, flags *pflag.FlagSet, cfg *config.Config, token string, log *slog.Logger) error {
	switch {
	case errors.Is(err, identity.ErrNotJoined) && token == "":
		return cmp.Or(emptyTokenError(flags, cfg.Agent.JoinFile, componentAgent), err)
	case errors.Is(err, store.ErrDenied) && !cfg.Kubernetes.Join:
		log.Warn("the cluster refuses this node", "error", err)
		return refusedNodeError{err}
	}
	return err
}

// refusedNodeError wraps store.ErrDenied without its text, which suggests a fault of the certificate.
type refusedNodeError struct{ cause error }

func (e refusedNodeError) Unwrap() error { return e.cause }

func (refusedNodeError) Error() string {
	return "the cluster refuses this node, which was removed or is missing from a restored backup; " +
		"to add it again, run `distorch token create` on a coordinator, and start this agent with --join and the new token"
}

// emptyTokenError returns an error if --join or a token file was given but is empty, as with an
// unset shell variable. It returns nil if no token was given.
func emptyTokenError(flags *pflag.FlagSet, file, command string) error {
	given, create := file, "distorch token create"
	if command != componentAgent {
		create += " --for-coordinator"
	}
	switch {
	case flags.Changed("join"):
		given = "--join"
	case file == "" && flags.Changed("join-file"):
		given = "--join-file"
	case file == "":
		return nil
	}
	return cmdutil.UsageError(fmt.Errorf("join token: %s is empty; use the token that `%s` prints", given, create))
}

// maxTokenFile is the maximum number of bytes read from a token file.
const maxTokenFile = 64 << 10

// readToken returns the join token given by --join or in a file, where "-" means stdin. It
// returns "" if there is neither.
func readToken(stdin io.Reader, token, file string) (string, error) {
	switch {
	case token != "" && file != "":
		return "", cmdutil.UsageError(errors.New("--join and --join-file are both given; use one"))
	case token != "":
		return token, nil
	case file == "":
		return "", nil
	}
	in := stdin
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return "", fmt.Errorf("join token: %w", err)
		}
		defer f.Close()
		in = f
	}
	b, err := io.ReadAll(io.LimitReader(in, maxTokenFile))
	if err != nil {
		return "", fmt.Errorf("join token: %w", err)
	}
	text, _ := plaintext.Decode(b) //nolint:errcheck // a token is ASCII, and the parser reports a bad one if it is needed
	return strings.TrimSpace(text), nil
}

// writeReadyFile tells a supervisor that the process is serving. It does nothing if file is empty.
func writeReadyFile(log *slog.Logger, file, address, dataDir string) {
	if file == "" {
		return
	}
	b, err := json.Marshal(map[string]string{"address": address, "data_dir": dataDir})
	if err == nil {
		err = wholefile.Bytes(file, wholefile.Private, append(b, '\n'))
	}
	if err != nil {
		log.Error("cannot write ready file", "path", file, "error", err)
	}
}
