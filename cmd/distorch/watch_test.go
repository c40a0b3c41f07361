// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// seen is what a command writes while it runs.
type seen struct {
	mu      sync.Mutex
	b       bytes.Buffer
	changed chan struct{}
}

func newSeen() *seen { return &seen{changed: make(chan struct{}, 1)} }

func (s *seen) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case s.changed <- struct{}{}:
	default:
	}
	return s.b.Write(p)
}

func (s *seen) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}

// await waits until the text has been written.
func (s *seen) await(t *testing.T, text string) {
	t.Helper()
	limit := time.After(time.Minute)
	for !strings.Contains(s.String(), text) {
		select {
		case <-s.changed:
		case <-limit:
			t.Fatalf("%q was not written, but\n%s", text, s)
		}
	}
}

// watched runs a command against a fake coordinator, which lives until lose is
// called, and interrupts it when the test has done its part.
func watched(t *testing.T, args ...string) (f *fakeServer, out, errs *seen, lose func(), interrupt func() int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	f, ended, err := startFake(ctx, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	lose = func() { cancel(); <-ended }
	t.Cleanup(lose)
	out, errs = newSeen(), newSeen()
	env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: out, Stderr: errs}
	running, stop := context.WithCancelCause(t.Context())
	code := make(chan int, 1)
	go func() {
		code <- cli.Run(running, env, append(args, "--data-dir", f.dataDir, "--coordinator", f.address))
	}()
	return f, out, errs, lose, func() int {
		stop(cmdutil.InterruptedError{Signal: os.Interrupt})
		return <-code
	}
}

// TestWatch: a table for each change and no other; Ctrl-C is how it ends.
func TestWatch(t *testing.T) {
	t.Parallel()
	f, out, errs, _, interrupt := watched(t, "deployments", "--watch", "--interval", "100ms")
	out.await(t, "NAME  MODEL")
	if _, err := f.Deploy(t.Context(), &pb.DeployRequest{Spec: &pb.DeploymentSpec{Name: "flux"}}); err != nil {
		t.Fatal(err)
	}
	out.await(t, "loading")
	out.await(t, "ready") // at the third question
	if code := interrupt(); code != cmdutil.ExitOK || errs.String() != "" {
		t.Errorf("exit %d, %q", code, errs)
	}
	if n := strings.Count(out.String(), "NAME"); n != 3 {
		t.Errorf("%d tables, want 3:\n%s", n, out)
	}
}

// TestWatchDocuments: JSON is a line for each change, YAML a document.
func TestWatchDocuments(t *testing.T) {
	t.Parallel()
	for format, begins := range map[string]string{"json": `[{"name":"a"`, "yaml": "---\n- name: a\n"} {
		_, out, _, _, interrupt := watched(t, "nodes", "-w", "--interval", "100ms", "-o", format)
		out.await(t, "\n")
		if code := interrupt(); code != cmdutil.ExitOK || !strings.HasPrefix(out.String(), begins) {
			t.Errorf("%s: exit %d,\n%s", format, code, out)
		}
		if format == "json" && (strings.Count(out.String(), "\n") != 1 || !json.Valid([]byte(out.String()))) {
			t.Errorf("not one document:\n%s", out)
		}
	}
}

// TestWatchLoss: that the coordinator is lost is said once.
func TestWatchLoss(t *testing.T) {
	t.Parallel()
	_, out, errs, lose, interrupt := watched(t, "status", "--watch", "--interval", "100ms")
	out.await(t, "NAME")
	lose()
	errs.await(t, "trying again every 100ms")
	if code := interrupt(); code != cmdutil.ExitOK {
		t.Errorf("exit %d", code)
	}
	if n := strings.Count(errs.String(), "distorch:"); n != 1 {
		t.Errorf("said %d times:\n%s", n, errs)
	}
}

// TestWatchReturn: asked again, a coordinator that answers is asked further; an
// answer that stays the same is not shown twice. What cannot mend ends it.
func TestWatchReturn(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	f, done, err := startFake(ctx, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { cancel(); <-done }()
	var out, errs bytes.Buffer
	env := &cmdutil.Env{Stdout: &out, Stderr: &errs}
	replies := []error{nil, cmdutil.UnreachableError(errors.New("no answer")), cmdutil.UnreachableError(errors.New("no answer")), nil, cmdutil.NotFoundError(errors.New("removed"))}
	cmd := &cobra.Command{Use: "x", SilenceErrors: true, SilenceUsage: true}
	cmdutil.AddClientFlags(cmd)
	config.Flag(cmd.Flags(), "data-dir", "data_dir", "")
	w := &cmdutil.WatchFlags{Enabled: true, Interval: cmdutil.MinWatchInterval}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return cmdutil.Show(env, cmd, w, output.Table, func(*cobra.Command, *cmdutil.Client) (cmdutil.Result, error) {
			err := replies[0]
			replies = replies[1:]
			return cmdutil.Result{Table: func(w io.Writer) error { _, err := io.WriteString(w, "table\n"); return err }}, err
		})
	}
	cmd.SetArgs([]string{"--data-dir", f.dataDir, "--coordinator", f.address})
	if err := cmd.ExecuteContext(t.Context()); cmdutil.ExitCode(err) != cmdutil.ExitNotFound {
		t.Errorf("ended with %v", err)
	}
	want := "distorch: no answer; trying again every 100ms\ndistorch: coordinator " + f.address + " answers again\n"
	if out.String() != "table\n" || errs.String() != want {
		t.Errorf("%q, %q; want %q", out.String(), errs.String(), want)
	}
}

// A watched list of nodes has what says that each lives, on a narrow terminal too.
func TestWatchedNodes(t *testing.T) {
	t.Parallel()
	_, out, _, _, interrupt := watched(t, "nodes", "--watch")
	out.await(t, "missing since")
	if code := interrupt(); code != cmdutil.ExitOK {
		t.Errorf("ended with %d", code)
	}
	lines := strings.Split(out.String(), "\n")
	for i, want := range []string{`^NAME +ADDRESS +STATE +LEASE +HEARTBEAT +GOSSIP +DEVICES`, `^a .* ready +20 s +answers +alive`, `^b .* draining +7 of 20 s +silent +failed`, `^zoe .* missing since`} {
		if !regexp.MustCompile(want).MatchString(lines[i]) {
			t.Errorf("line %d is %q, want %s", i, lines[i], want)
		}
	}
}
