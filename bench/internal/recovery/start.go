// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recovery

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

const idleFor = 30 * time.Second

// MeasureStart times the setup of three machines and their restart after all were killed, and measures their
// idle resource use. It uses the commands that a user types.
func MeasureStart(ctx context.Context, o *harness.Options, r *harness.Report) error {
	var first, again []time.Duration
	order := rand.New(rand.NewPCG(1, 2))
	for round := range o.Rounds {
		h, err := newHome(o)
		if err != nil {
			return err
		}
		began, err := h.found(ctx)
		if err == nil {
			var back time.Duration
			back, err = h.afterPowerCut(ctx, order.Perm(len(h.machines)))
			first, again = append(first, began), append(again, back)
		}
		if err == nil && round == o.Rounds-1 {
			err = h.idle(ctx, r)
		}
		if err = errors.Join(err, h.close()); err != nil {
			return err
		}
	}
	show := func(what string, d []time.Duration, detail string) {
		r.Row(what, harness.Seconds(harness.Median(d)), "", "median of %d; %s", len(d), detail)
	}
	show("a ready cluster of three", first, fmt.Sprintf("%d typed lines", typedLines))
	show("ready again after SIGKILL of all", again, "from the last start, in any order, to a step that is computed")
	return nil
}

// typedLines make a cluster of three: up, token create, agent on two machines,
// nodes.
const typedLines = 5

// machine is a host with a home of its own.
type machine struct {
	host *netns.Host
	home string
	line []string // that runs there
	run  *cluster.Process
}

// home is three machines on one network.
type home struct {
	binary, models string
	net            *netns.Network
	machines       []*machine
	starts         int
}

func newHome(o *harness.Options) (*home, error) {
	binary, err := filepath.Abs(o.Binary)
	if err != nil {
		return nil, err
	}
	models, err := filepath.Abs("demo")
	if err != nil {
		return nil, err
	}
	h := &home{binary: binary, models: models}
	if h.net, err = netns.New(netns.Options{Hosts: 3}); err != nil {
		return nil, err
	}
	for _, host := range h.net.Hosts() {
		dir, err := os.MkdirTemp(o.Dir, "machine-")
		if err != nil {
			return nil, errors.Join(err, h.close())
		}
		h.machines = append(h.machines, &machine{host: host, home: dir})
	}
	return h, nil
}

func (m *machine) command(ctx context.Context, binary string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, binary, args...)
	cmd.Env = []string{"HOME=" + m.home, "PATH=" + os.Getenv("PATH"), "DISTORCH_AGENT_NAME=" + filepath.Base(m.home)} // they share a host name
	cmd.Dir = m.home
	return cmd
}

// start runs the machine's line and does not wait.
func (h *home) start(ctx context.Context, m *machine, args ...string) error {
	h.starts++
	m.line = args
	var err error
	m.run, err = cluster.Launch(m.host, args[0], filepath.Join(m.home, fmt.Sprintf("%d.log", h.starts)), m.command(context.WithoutCancel(ctx), h.binary, args...))
	return err
}

// ask types a command on the first machine.
func (h *home) ask(ctx context.Context, args ...string) (string, error) {
	m := h.machines[0]
	cmd := m.command(ctx, h.binary, args...)
	var out, complaints bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaints
	err := m.host.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return "", fmt.Errorf("distorch %s: %w\n%s", strings.Join(args, " "), err, complaints.String())
	}
	return out.String(), nil
}

// until asks again and again until the answer is as wanted.
func (h *home) until(ctx context.Context, what string, is func(string) bool, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*cluster.ReadyWithin)
	defer cancel()
	for {
		out, err := h.ask(ctx, args...)
		if err == nil && is(out) {
			return nil
		}
		for _, m := range h.machines {
			if m.run == nil {
				continue
			}
			if err := m.run.Exit(); err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
		}
		if !backoff.Sleep(ctx, 100*time.Millisecond) {
			return fmt.Errorf("%s: %w; last answer: %s", what, errors.Join(ctx.Err(), err), out)
		}
	}
}

// found makes a cluster of the three and says how long that takes.
func (h *home) found(ctx context.Context) (time.Duration, error) {
	began := time.Now()
	first := h.machines[0]
	if err := h.start(ctx, first, "up", "--address", first.host.Addr().String(), "--models", h.models); err != nil {
		return 0, err
	}
	token := ""
	if err := h.until(ctx, "a token", func(out string) bool { token = out; return out != "" }, "token", "create", "--uses", "2"); err != nil {
		return 0, err
	}
	for _, m := range h.machines[1:] {
		if err := h.start(ctx, m, "agent", "--join", strings.TrimSpace(token), "--models", h.models); err != nil {
			return 0, err
		}
	}
	err := h.until(ctx, "three nodes", func(out string) bool { return strings.Count(out, `"ready"`) == len(h.machines) }, "nodes", "-o", "json")
	return time.Since(began), err
}

// afterPowerCut kills all three, starts them in the order given and says how long
// after the last start a deployment is ready.
func (h *home) afterPowerCut(ctx context.Context, order []int) (time.Duration, error) {
	if _, err := h.ask(ctx, "deploy", "demo", "--model", "demo", "--workload", "32x32,tokens=5", "--wait"); err != nil {
		return 0, err
	}
	for _, m := range h.machines {
		if err := m.run.Kill(); err != nil {
			return 0, err
		}
	}
	for _, i := range order {
		if err := h.start(ctx, h.machines[i], h.machines[i].line...); err != nil {
			return 0, err
		}
		time.Sleep(time.Second) // nobody switches three machines on at once
	}
	began := time.Now().Add(-time.Second)
	// Records of before may still say that it is ready: a step says that it is.
	err := h.until(ctx, "a step", func(string) bool { return true }, "run", "demo", "--prompt", "large red circle on blue", "--steps", "1", "--out", "a.png")
	return time.Since(began), err
}

// idle measures a coordinator and an agent, each alone in its process.
func (h *home) idle(ctx context.Context, r *harness.Report) error {
	if _, err := h.ask(ctx, "undeploy", "demo"); err != nil {
		return err
	}
	first := h.machines[0]
	if err := first.run.Kill(); err != nil {
		return err
	}
	if err := h.start(ctx, first, append([]string{"up", "--no-agent"}, first.line[1:3]...)...); err != nil {
		return err
	}
	if err := h.until(ctx, "two nodes", func(out string) bool { return strings.Count(out, `"ready"`) >= 2 }, "nodes", "-o", "json"); err != nil {
		return err
	}
	time.Sleep(idleFor) // what follows a start is over
	for _, m := range h.machines[:2] {
		before, err := m.run.CPUTime()
		if err != nil {
			return err
		}
		time.Sleep(idleFor)
		after, err := m.run.CPUTime()
		if err != nil {
			return err
		}
		held, err := m.run.HeldMemory()
		if err != nil {
			return err
		}
		name := "agent"
		if m == first {
			name = "coordinator"
		}
		share := (after - before).Seconds() / idleFor.Seconds()
		r.Row("idle "+name, fmt.Sprintf("%.2f %% of a core, %v", 100*share, held), "", "")
	}
	return nil
}

// close ends what runs and removes the machines.
func (h *home) close() error {
	var errs []error
	for _, m := range h.machines {
		if m.run != nil && m.run.Exit() == nil {
			errs = append(errs, m.run.Kill())
		}
		errs = append(errs, os.RemoveAll(m.home))
	}
	return errors.Join(append(errs, h.net.Close())...)
}
