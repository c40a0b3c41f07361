// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/service"
)

// Main runs the command line of this process and returns its exit code. Stamp is the version
// that the linker set, or empty.
func Main(stamp string) int {
	ignoreEnvironmentProxy()
	version := buildVersion(stamp)
	code, isService := service.Run(func(ctx context.Context, log io.Writer) int {
		env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: log, Stderr: log, Version: version}
		return Run(ctx, env, os.Args[1:])
	})
	if isService {
		return code
	}
	return runWithSignals(version)
}

// runWithSignals runs the command line in a terminal. The first SIGINT or SIGTERM cancels the command
// and the second ends the process. For a daemon, an earlier SIGTERM requests a drain.
func runWithSignals(version string) int {
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	if !signal.Ignored(syscall.SIGHUP) { // as nohup does
		signal.Notify(signals, syscall.SIGHUP) // the terminal was closed
	}
	defer signal.Stop(signals)
	env := &cmdutil.Env{Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr, Version: version}
	go func() {
		s, ok := <-signals
		if s == syscall.SIGTERM && env.RequestDrain() {
			s, ok = <-signals
		}
		if !ok {
			return
		}
		cancel(cmdutil.InterruptedError{Signal: s})
		if _, ok := <-signals; ok {
			env.RemoveScratch()
			os.Exit(cmdutil.ExitInterrupted)
		}
	}()
	return Run(ctx, env, os.Args[1:])
}
