// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/bench/cluster"
	"github.com/distorch/distorch/internal/base/child"
)

// linuxDigest is the digest that Linux gives for the image of TestClusterLifecycle.
const linuxDigest = "c4e842e6ea0098812aec5cd482e88a9e4c8f8ea1425292c026502ebe1b7f4ec3"

// machine runs commands on one data directory.
type machine struct {
	t   *testing.T
	dir string
}

func newMachine(t *testing.T) machine {
	if os.Getenv("DISTORCH_BIN") == "" {
		t.Fatal("DISTORCH_BIN does not name distorch.exe; `make test-windows` sets it")
	}
	return machine{t, t.TempDir()}
}

func (m machine) command(args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(m.t.Context(), 5*time.Minute)
	m.t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, os.Getenv("DISTORCH_BIN"), args...)
	cmd.Dir = m.dir
	cmd.Env = append(os.Environ(), cluster.FixedRates, "DISTORCH_DATA_DIR="+filepath.Join(m.dir, "data"))
	return cmd
}

// expect runs a command, and checks its exit code and a part of its output.
func (m machine) expect(code int, text string, args ...string) {
	m.t.Helper()
	cmd := m.command(args...)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), text) {
		m.t.Fatalf("distorch %v: %v, want exit code %d and %q in:\n%s", args, err, code, text, out)
	}
}

// start runs a daemon, and waits until it is ready.
func (m machine) start(args ...string) *child.Process {
	m.t.Helper()
	ready := filepath.Join(m.t.TempDir(), "ready")
	p, err := child.Start(args[0], m.command(append(args, "--ready-file", ready)...), ready+".log", nil)
	if err != nil {
		m.t.Fatal(err)
	}
	m.t.Cleanup(func() {
		p.Kill()
		if m.t.Failed() {
			m.t.Log(strings.Join(p.Tail(40), "\n"))
		}
	})
	if _, err := p.AwaitFile(m.t.Context(), ready); err != nil {
		m.t.Fatal(err)
	}
	return p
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
	up := []string{"up", "--name", "first", "--no-mdns", "--threads", "1", "--models", models}
	for _, flag := range []string{"--listen", "--etcd-listen", "--agent-listen"} {
		address, err := cluster.FreeAddress(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		up = append(up, flag, address)
	}
	coordinator := first.start(up...)
	token := filepath.Join(second.dir, "token")
	first.expect(0, "", "token", "create", "--out", token)
	join := []string{"agent", "--name", "second", "--threads", "1", "--listen", "127.0.0.1:0", "--join-file", token}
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
