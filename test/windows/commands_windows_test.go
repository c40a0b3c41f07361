// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/test/support/cluster"
)

// linuxDigest is the digest that Linux gives for the image of TestClusterLifecycle.
const linuxDigest = "c4e842e6ea0098812aec5cd482e88a9e4c8f8ea1425292c026502ebe1b7f4ec3"

// machine runs commands on one data directory.
type machine struct {
	t     *testing.T
	dir   string
	env   []string  // further variables
	stdin io.Reader // nil for none
}

func newMachine(t *testing.T) machine {
	if os.Getenv("DISTORCH_BIN") == "" {
		t.Fatal("DISTORCH_BIN does not name distorch.exe; `make test-windows` sets it")
	}
	return machine{t: t, dir: t.TempDir()}
}

func (m machine) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, os.Getenv("DISTORCH_BIN"), args...)
	cmd.Dir, cmd.Stdin = m.dir, m.stdin
	cmd.Env = append(os.Environ(), cluster.FixedRates, "DISTORCH_DATA_DIR="+filepath.Join(m.dir, "data"))
	cmd.Env = append(cmd.Env, m.env...)
	return cmd
}

// expect runs a command, and checks its exit code and a part of its output.
func (m machine) expect(code int, text string, args ...string) {
	m.t.Helper()
	cmd := m.command(withDeadline(m.t), args...)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), text) {
		m.t.Fatalf("distorch %v: %v, want exit code %d and %q in:\n%s", args, err, code, text, out)
	}
}

// start runs a daemon, and waits until it is ready.
func (m machine) start(args ...string) *child.Process {
	m.t.Helper()
	ready := filepath.Join(m.t.TempDir(), "ready")
	p := startProcess(m.t, args[0], m.command(m.t.Context(), append(args, "--ready-file", ready)...))
	awaitReady(m.t, p, ready)
	return p
}

func awaitReady(t *testing.T, p *child.Process, file string) {
	t.Helper()
	await(withDeadline(t), t, p, "its start", func() bool {
		_, err := os.Stat(file)
		return err == nil
	})
}

// await polls while a process runs. It does so seldom, because system calls are slow under Wine.
func await(ctx context.Context, t *testing.T, p *child.Process, subject string, isDone func() bool) {
	t.Helper()
	poll := time.Tick(250 * time.Millisecond)
	for !isDone() {
		check(t, p.Exit())
		select {
		case <-poll:
		case <-ctx.Done():
			t.Fatalf("%s did not finish %s", p.Name, subject)
		}
	}
}

// startProcess runs a program until the test ends.
func startProcess(t *testing.T, name string, cmd *exec.Cmd) *child.Process {
	t.Helper()
	p, err := child.Start(name, cmd, filepath.Join(t.TempDir(), "log"), nil)
	check(t, err)
	killAtCleanup(t, p)
	return p
}

// killAtCleanup kills a process when the test ends. A failed test shows the end of its output.
func killAtCleanup(t *testing.T, p *child.Process) {
	t.Cleanup(func() {
		p.Kill()
		if t.Failed() {
			t.Logf("%s:\n%s", p.Name, strings.Join(p.Tail(40), "\n"))
		}
	})
}

// withDeadline returns the context of one step of a test.
func withDeadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// upCommand returns the arguments that start the node "first" on free ports.
func upCommand(t *testing.T, flags ...string) []string {
	up := []string{"up", "--name", "first", "--no-mdns", "--threads", "1"}
	for _, flag := range []string{"--listen", "--etcd-listen", "--agent-listen"} {
		address, err := cluster.FreeAddress(t.Context())
		check(t, err)
		up = append(up, flag, address)
	}
	return append(up, flags...)
}

// joinCommand returns the arguments with which the node "second" joins this machine's cluster.
func (m machine) joinCommand() []string {
	token := filepath.Join(m.dir, "token")
	m.expect(0, "", "token", "create", "--out", token)
	return []string{"agent", "--name", "second", "--threads", "1", "--listen", "127.0.0.1:0", "--join-file", token}
}

func TestQuickstart(t *testing.T) {
	newMachine(t).expect(0, "digest agents=1 ", "quickstart", "--agents", "2")
}

// A shortcut's parent process is explorer.exe. A copy of this test program plays that part.
func TestStartFromShortcut(t *testing.T) {
	m := newMachine(t)
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	if filepath.Base(self) == "explorer.exe" {
		m.expect(0, "windows/amd64", "version")
		return
	}
	program, err := os.ReadFile(self)
	if err != nil {
		t.Fatal(err)
	}
	explorer := filepath.Join(m.dir, "explorer.exe")
	if err := os.WriteFile(explorer, program, 0o700); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command(explorer, "-test.run", t.Name()).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}

func TestClusterLifecycle(t *testing.T) {
	first, second := newMachine(t), newMachine(t)
	models, err := filepath.Abs(filepath.Join("..", "..", "demo"))
	if err != nil {
		t.Fatal(err)
	}
	up := upCommand(t, "--models", models)
	coordinator := first.start(up...)
	join := first.joinCommand()
	agent := second.start(join...)

	// The second agent has no files, so it copies its blocks from the first.
	first.expect(0, "", "deploy", "picture", "--model", "demo.safetensors", "--workload", "128x128,tokens=5", "--pin", "first=3", "--pin", "second=3", "--wait")
	first.expect(0, linuxDigest, "run", "picture", "--prompt", "large red circle on blue", "--seed", "7", "--steps", "8", "-o", "json")

	first.expect(0, "", "backup", "running.backup")
	for _, args := range [][]string{up, {"leave", "--end-cluster"}, {"restore", "running.backup"}} {
		first.expect(1, "a coordinator is already running", args...)
	}
	second.expect(1, "an agent is already running", join...)

	agent.Kill()
	coordinator.Kill()
	coordinator = first.start(up...) // the locks of a killed process are free
	first.expect(0, "picture", "status")
	coordinator.Kill()
	first.expect(0, "", "backup", "stopped.backup")
	first.expect(0, "ended", "leave", "--end-cluster")
	first.expect(0, "1 deployments", "restore", "running.backup")
}
