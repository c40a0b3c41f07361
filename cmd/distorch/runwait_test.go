// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"io"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// A picture waits for a coordinator that restarts, and says so.
func TestRunWaitsForCoordinator(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	f, done, err := startFake(ctx, filepath.Join(t.TempDir(), "fake"))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { cancel(); <-done }()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	var back atomic.Bool
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			if !back.Load() {
				_ = conn.Close()
				continue
			}
			go forwardTo(conn, f.address)
		}
	}()

	said := newSeen()
	env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: io.Discard, Stderr: said}
	code := make(chan int, 1)
	go func() {
		code <- cli.Run(ctx, env, []string{"run", "nowhere", "--prompt", "large red circle on blue", "--timeout", "30s", "--data-dir", f.dataDir, "--coordinator", ln.Addr().String()})
	}()
	said.await(t, "trying again for")
	back.Store(true)
	if got := <-code; got != cmdutil.ExitNotFound || !strings.Contains(said.String(), ln.Addr().String()+" answers") {
		t.Errorf("exit code %d, want that of an unknown deployment:\n%s", got, said)
	}
}

// forwardTo joins a connection to an address until one side ends.
func forwardTo(conn net.Conn, address string) {
	defer conn.Close()
	to, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer to.Close()
	go func() {
		_, _ = io.Copy(to, conn)
		_ = to.Close()
	}()
	_, _ = io.Copy(conn, to)
}
