// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/netns"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	startTimeout = 60 * time.Second // of one process
	callTimeout  = 20 * time.Second
	stopGrace    = 8 * time.Second
	tailLines    = 15
	clusterHost  = 0 // of the network: the coordinator's
)

// localCluster is the quickstart's running cluster: its processes, their network, and a client.
type localCluster struct {
	env      *cmdutil.Env
	exe      string
	dir      string // of state, logs and tokens
	models   string
	progress *output.Progress // prints nothing without --details or --stream
	network  *netns.Network   // nil: loopback

	coordinator *child.Process
	agents      []*child.Process
	started     []agentSpec // including the agents that have ended
	client      *cmdutil.Client
	record      *pb.ModelRecord
	model       sampler.Model
}

func newLocalCluster(env *cmdutil.Env, f quickstartFlags) (*localCluster, error) {
	s := &localCluster{env: env, models: f.models, progress: output.NewProgress(io.Discard)}
	if f.details || f.stream {
		s.progress = output.NewProgress(env.Stderr)
	}
	var err error
	if s.exe, err = os.Executable(); err != nil {
		return nil, fmt.Errorf("find this program's own file: %w", err)
	}
	if f.keep == "" {
		if s.dir, err = os.MkdirTemp("", "distorch-quickstart-"); err == nil {
			env.Scratch.Store(&s.dir)
		}
	} else if s.dir, err = filepath.Abs(f.keep); err == nil {
		if cmdutil.FileExists(filepath.Join(s.dir, "coordinator")) {
			return nil, cmdutil.UsageError(fmt.Errorf("--keep %s holds an earlier quickstart; name an empty folder", f.keep))
		}
		err = os.MkdirAll(s.dir, 0o700)
	}
	if err != nil {
		return nil, err
	}
	if s.models == "" {
		if s.models, err = writeDemoModel(s.dir); err != nil {
			return nil, errors.Join(err, s.stop(f.keep == ""))
		}
	}
	if f.netns {
		if s.network, err = netns.New(netns.Options{Hosts: largeAgent(f.agents).host + 1}); err != nil {
			return nil, errors.Join(err, s.stop(f.keep == ""))
		}
	}
	return s, nil
}

// address returns a listen address with a free port on a host of the network.
func (s *localCluster) address(host int) string {
	if s.network == nil {
		return "127.0.0.1:0"
	}
	return net.JoinHostPort(s.network.Hosts()[host].Addr().String(), "0")
}

// start runs this program as a child process and waits until it is ready. The child gets only the
// given settings, and none of the caller's.
func (s *localCluster) start(ctx context.Context, name string, host int, settings map[string]string, args ...string) (*child.Process, readyFile, error) {
	ready := filepath.Join(s.dir, name+".ready")
	// The process ends by Stop and not with ctx, which would kill it.
	cmd := exec.Command(s.exe, append(args, "--ready-file", ready)...) //nolint:noctx
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "DISTORCH_") || strings.HasPrefix(v, config.TestRatesEnv+"=") {
			cmd.Env = append(cmd.Env, v)
		}
	}
	for k, v := range settings {
		cmd.Env = append(cmd.Env, "DISTORCH_"+k+"="+v)
	}
	cmd.Env = append(cmd.Env, "DISTORCH_DATA_DIR="+filepath.Join(s.dir, name))
	var starter func(*exec.Cmd) error
	if s.network != nil {
		starter = s.network.Hosts()[host].Start
	}
	p, err := child.Start(name, cmd, filepath.Join(s.dir, name+".log"), starter)
	if err != nil {
		return nil, readyFile{}, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, fmt.Errorf("not ready after %s", startTimeout))
	defer cancel()
	var at readyFile
	raw, err := p.AwaitFile(ctx, ready)
	if err == nil {
		err = json.Unmarshal(raw, &at)
	}
	return p, at, err
}

func (s *localCluster) startCoordinator(ctx context.Context) error {
	listen := s.address(clusterHost)
	p, at, err := s.start(ctx, "coordinator", clusterHost, map[string]string{
		"COORDINATOR_LISTEN": listen, "COORDINATOR_ETCD_CLIENT_LISTEN": listen,
	}, "up", "--no-agent")
	s.coordinator = p
	if err != nil {
		return err
	}
	c := client.Config{DataDir: at.DataDir, Address: at.Address, Timeout: callTimeout}
	if s.network != nil {
		c.Dial = s.network.Hosts()[clusterHost].Dial
	}
	conn, err := client.Connect(ctx, c)
	if err != nil {
		return err
	}
	s.client = &cmdutil.Client{Conn: conn, Log: slog.New(slog.DiscardHandler), Timeout: callTimeout}
	s.progress.Line("coordinator at %s, process %d", at.Address, p.PID())
	return nil
}

func (s *localCluster) startAgent(ctx context.Context, g agentSpec) error {
	answer, err := cmdutil.Call(ctx, s.client, "create token", s.client.Control.CreateToken, &pb.CreateTokenRequest{Ttl: durationpb.New(startTimeout)})
	if err != nil {
		return err
	}
	token := filepath.Join(s.dir, g.name+".token")
	if err := os.WriteFile(token, []byte(answer.Token+"\n"), 0o600); err != nil {
		return err
	}
	s.reuseCalibration(g)
	p, at, err := s.start(ctx, g.name, g.host, map[string]string{
		"AGENT_NAME": g.name, "AGENT_LISTEN": s.address(g.host), "AGENT_CPU_ISA": g.isa.String(), "AGENT_THREADS": fmt.Sprint(g.threads),
		"AGENT_ENGINE": "native", "AGENT_MEMORY": fmt.Sprint(processMemory + g.memory), "MODELS_DIRS": s.models,
	}, "agent", "--join-file", token)
	if p != nil {
		s.agents = append(s.agents, p)
	}
	if err != nil {
		return err
	}
	s.started = append(s.started, g)
	s.progress.Line("agent %s at %s, process %d: %s, %d threads", g.name, at.Address, p.PID(), g.isa, g.threads)
	return s.findDemo(ctx)
}

// reuseCalibration gives a new agent the speed measurements of an earlier agent with the same
// instruction set and thread count. That saves several seconds of its start.
func (s *localCluster) reuseCalibration(g agentSpec) {
	i := slices.IndexFunc(s.started, func(other agentSpec) bool { return other.isa == g.isa && other.threads == g.threads })
	if i < 0 {
		return
	}
	folder := func(name string) string { return string(assemble.Calibrations(filepath.Join(s.dir, name))) }
	if os.MkdirAll(filepath.Join(s.dir, g.name), 0o700) == nil {
		_ = os.CopyFS(folder(g.name), os.DirFS(folder(s.started[i].name))) // without a copy, the agent measures
	}
}

// killAgent ends an agent's process without warning, and returns its process ID.
func (s *localCluster) killAgent(name string) (pid int, err error) {
	i := slices.IndexFunc(s.agents, func(p *child.Process) bool { return p.Name == name })
	if i < 0 {
		return 0, fmt.Errorf("cannot kill agent %s, because it is not running", name)
	}
	p := s.agents[i]
	if err := p.Kill(); err != nil {
		return 0, err
	}
	s.agents = slices.Delete(s.agents, i, i+1)
	return p.PID(), nil
}

// findDemo looks up the demo model that the agents have registered.
func (s *localCluster) findDemo(ctx context.Context) error {
	answer, err := cmdutil.Call(ctx, s.client, "list models", s.client.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return err
	}
	for _, m := range answer.Models {
		if r := m.GetRecord(); r.GetName() == demoFile {
			s.record = r
			s.model, err = sampler.NewModel(r)
			return err
		}
	}
	return cmdutil.NotFoundError(fmt.Errorf("the agents found no %s in %s", demoFile, s.models))
}

// printCrashLogs prints the end of the log of every process that exited unexpectedly.
func (s *localCluster) printCrashLogs() {
	s.progress.Done()
	log := &cmdutil.Printer{W: s.env.Stderr}
	for _, p := range append([]*child.Process{s.coordinator}, s.agents...) {
		if p == nil || !p.Ended() {
			continue
		}
		log.Line("%s exited unexpectedly; the end of its log:", p.Name)
		for _, line := range p.Tail(tailLines) {
			log.Line("  %s: %s", p.Name, line)
		}
	}
}

// stopAgents asks all agents to end, then waits for them.
func (s *localCluster) stopAgents() error {
	for _, p := range s.agents {
		p.Ask()
	}
	var errs []error
	for _, p := range s.agents {
		errs = append(errs, p.Stop(stopGrace))
	}
	s.agents = nil
	return errors.Join(errs...)
}

// stop ends all that was started, agents first. It may be called at any point.
func (s *localCluster) stop(remove bool) error {
	errs := []error{s.stopAgents()}
	if s.client != nil {
		s.client.Disconnect()
	}
	if s.coordinator != nil {
		errs = append(errs, s.coordinator.Stop(stopGrace))
	}
	if s.network != nil {
		errs = append(errs, s.network.Close())
	}
	if remove {
		errs = append(errs, os.RemoveAll(s.dir))
	}
	return errors.Join(errs...)
}

// readyFile is the content of the --ready-file of `up` and `agent`.
type readyFile struct {
	Address string `json:"address"`
	DataDir string `json:"data_dir"`
}
