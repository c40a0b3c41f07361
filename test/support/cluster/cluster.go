// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cluster starts clusters of distorch processes, on loopback or each
// process on a host of its own network, asks them things as a user or another
// program does, and ends them. It also starts the real ComfyUI beside a cluster.
//
// Benchmarks and tests import it.
package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/tensor"
)

// ReadyWithin is how long a process may take to start.
const ReadyWithin = 60 * time.Second

// Coordinator is the first coordinator's name among the processes; the others' begin
// with it.
const Coordinator = "coordinator"

// FixedRates is the environment entry with which agents report constant rates. Tests set it, and benchmarks do not.
const FixedRates = "DISTORCH_TEST_RATES=fixed"

// Config describes a cluster.
type Config struct {
	Binary  string // distorch
	Dir     string // for state and logs, in a new folder
	Models  string // folder
	Env     []string
	Network netns.Options // with no hosts: loopback
	// Coordinators, in a network, are on the first hosts; 0 is one.
	Coordinators int
	// Client is the host that commands and Web are on.
	Client int
	// State, if not nil, is where a process keeps its data; below Dir otherwise.
	State func(name string) (string, error)
	// Calibrated, if not empty, is a folder that Calibrate has filled: the agents of
	// one machine share its cores, and would measure each other.
	Calibrated string
}

// Member is an agent to start.
type Member struct {
	Name    string
	Threads int
	Memory  tensor.Bytes // 0: the agent's own choice
	Bare    bool         // it has no files of models
	Args    []string
	Env     []string
	Wrapper []string // a command that replaces itself with the agent, which is its last arguments
}

// Cluster is a coordinator and agents.
type Cluster struct {
	Network  *netns.Network // nil on loopback
	cfg      Config
	procs    []*Process
	lines    map[string]line
	wrappers map[string][]string // by name; see Member.Wrapper
	addr     string
}

// line is what starts a process.
type line struct {
	host int
	data string
	env  []string
	args []string
}

// Start starts a coordinator and its members and waits until all are
// registered. In a network the coordinator is on the first host, the members on
// those behind it.
func Start(ctx context.Context, cfg Config, members ...Member) (_ *Cluster, err error) {
	if cfg.Binary, err = filepath.Abs(cfg.Binary); err != nil {
		return nil, err
	}
	if _, err := os.Stat(cfg.Binary); err != nil {
		return nil, fmt.Errorf("distorch itself: %w; `make build` makes it, -distorch names another", err)
	}
	if cfg.Dir, err = os.MkdirTemp(cfg.Dir, "cluster-"); err != nil {
		return nil, err
	}
	c := &Cluster{cfg: cfg, lines: map[string]line{}, wrappers: map[string][]string{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.Stop())
		}
	}()
	if cfg.Network.Hosts > 0 {
		if c.Network, err = netns.New(cfg.Network); err != nil {
			return nil, err
		}
	}
	if err := c.coordinator(ctx); err != nil {
		return nil, err
	}
	for i := 1; i < cfg.Coordinators; i++ {
		if err := c.another(ctx, i); err != nil {
			return nil, err
		}
	}
	for i, m := range members {
		if err := c.Join(ctx, i+1, m); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// Calibrate measures this machine for agents of one thread, unless dir has that.
func Calibrate(ctx context.Context, binary, dir string) error {
	if _, err := os.Stat(filepath.Join(dir, "calibration")); err == nil {
		return nil
	}
	out, err := exec.CommandContext(ctx, binary, "calibrate", "--quick", "--threads", "1", "--data-dir", dir).CombinedOutput()
	if err != nil {
		return fmt.Errorf("distorch calibrate: %w\n%s", err, out)
	}
	return nil
}

// host is that of a number; nil on loopback.
func (c *Cluster) host(i int) *netns.Host {
	if c.Network == nil {
		return nil
	}
	return c.Network.Hosts()[i]
}

// HostOf is the number of the host that a process is on.
func (c *Cluster) HostOf(name string) int { return c.lines[name].host }

func (c *Cluster) coordinator(ctx context.Context) error {
	if h := c.host(0); h != nil { // it has all ports for itself
		c.addr = net.JoinHostPort(h.Addr().String(), "7801")
		return c.begin(ctx, Coordinator, 0, nil, "coordinator", "--address", h.Addr().String())
	}
	var at [3]string
	for i := range at {
		var err error
		if at[i], err = FreeAddress(ctx); err != nil {
			return err
		}
	}
	c.addr = at[0]
	return c.begin(ctx, Coordinator, 0, []string{"DISTORCH_COORDINATOR_ETCD_PEER_LISTEN=" + at[2]},
		"coordinator", "--listen", at[0], "--etcd-listen", at[1])
}

// another starts one more coordinator.
func (c *Cluster) another(ctx context.Context, host int) error {
	name := fmt.Sprint(Coordinator, "-", host+1)
	token := filepath.Join(c.cfg.Dir, name+".token")
	if _, err := c.Command(ctx, "token", "create", "--for-coordinator", "--out", token); err != nil {
		return err
	}
	return c.begin(ctx, name, host, nil, "coordinator", "--join-file", token, "--address", c.host(host).Addr().String())
}

// Join starts an agent on a host.
func (c *Cluster) Join(ctx context.Context, host int, m Member) error {
	token := filepath.Join(c.cfg.Dir, m.Name+".token")
	if _, err := c.Command(ctx, "token", "create", "--out", token); err != nil {
		return err
	}
	args := []string{"agent", "--name", m.Name, "--join-file", token, "--threads", strconv.Itoa(m.Threads)}
	if !m.Bare {
		args = append(args, "--models", c.cfg.Models)
	}
	if c.Network == nil {
		at, err := FreeAddress(ctx)
		if err != nil {
			return err
		}
		args = append(args, "--listen", at)
	}
	if m.Memory > 0 {
		args = append(args, "--memory", strconv.FormatInt(int64(m.Memory), 10))
	}
	c.wrappers[m.Name] = m.Wrapper
	return c.begin(ctx, m.Name, host, m.Env, append(args, m.Args...)...)
}

// begin starts a process for the first time.
func (c *Cluster) begin(ctx context.Context, name string, host int, env []string, args ...string) (err error) {
	data := filepath.Join(c.cfg.Dir, name)
	if c.cfg.State != nil {
		if data, err = c.cfg.State(name); err != nil {
			return err
		}
	}
	if c.cfg.Calibrated != "" {
		if err := os.CopyFS(data, os.DirFS(c.cfg.Calibrated)); err != nil {
			return err
		}
	}
	c.lines[name] = line{host: host, data: data, env: env, args: args}
	return c.Restart(ctx, name)
}

// Restart starts a process that has ended with the line that it was started
// with, and waits until it serves.
func (c *Cluster) Restart(ctx context.Context, name string) error {
	l := c.lines[name]
	ready := filepath.Join(c.cfg.Dir, name+".ready")
	if err := os.RemoveAll(ready); err != nil {
		return err
	}
	words := slices.Concat(c.wrappers[name], []string{c.cfg.Binary}, l.args, []string{"--data-dir", l.data, "--ready-file", ready})
	cmd := exec.CommandContext(context.WithoutCancel(ctx), words[0], words[1:]...)
	cmd.Env = slices.Concat(os.Environ(), []string{"DISTORCH_LOG_LEVEL=warn"}, c.cfg.Env, l.env)
	p, err := Launch(c.host(l.host), name, filepath.Join(c.cfg.Dir, name+".log"), cmd)
	if err != nil {
		return err
	}
	c.procs = append(slices.DeleteFunc(c.procs, func(p *Process) bool { return p.Name == name }), p)
	return p.await(ctx, ready)
}

// Processes are those that were started and not stopped.
func (c *Cluster) Processes() []*Process { return slices.Clone(c.procs) }

// Process is the one of a name, nil if there is none.
func (c *Cluster) Process(name string) *Process {
	for _, p := range c.procs {
		if p.Name == name {
			return p
		}
	}
	return nil
}

// Prepare is a distorch command that asks the cluster, to be started on the client's
// host.
func (c *Cluster) Prepare(ctx context.Context, args ...string) *exec.Cmd {
	args = append(args, "--data-dir", c.lines[Coordinator].data)
	if c.cfg.Coordinators < 2 {
		args = append(args, "--coordinator", c.addr)
	}
	cmd := exec.CommandContext(ctx, c.cfg.Binary, args...)
	cmd.Env = append(os.Environ(), c.cfg.Env...)
	return cmd
}

// Command runs a distorch command against the cluster and gives its output.
func (c *Cluster) Command(ctx context.Context, args ...string) ([]byte, error) {
	cmd := c.Prepare(ctx, args...)
	var out, complaints bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaints
	err := startOn(c.host(c.cfg.Client), cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		text := complaints.String()
		return out.Bytes(), fmt.Errorf("distorch %s: %w\n%s", args[0], err, text[max(0, len(text)-2000):])
	}
	return out.Bytes(), nil
}

// Query is a command with -o json, decoded.
func (c *Cluster) Query(ctx context.Context, into any, args ...string) error {
	out, err := c.Command(ctx, append(args, "-o", "json")...)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(out, into); err != nil {
		return fmt.Errorf("distorch %s answered %.200q: %w", args[0], out, err)
	}
	return nil
}

// StopProcesses ends all processes, the agents first. It keeps the network and the folders.
func (c *Cluster) StopProcesses() error {
	var errs []error
	last := func(p *Process) int { return strings.Count(p.Name, Coordinator) } // also where it was started again
	slices.SortStableFunc(c.procs, func(a, b *Process) int { return last(a) - last(b) })
	for _, p := range c.procs {
		errs = append(errs, p.Stop())
	}
	c.procs = nil
	return errors.Join(errs...)
}

// Stop ends all processes, and frees the network and the folders.
func (c *Cluster) Stop() error {
	errs := []error{c.StopProcesses()}
	if c.Network != nil {
		errs = append(errs, c.Network.Close())
	}
	return errors.Join(append(errs, os.RemoveAll(c.cfg.Dir))...)
}
