// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/inconshreveable/mousetrap"
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/daemon"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/service"
	"github.com/distorch/distorch/placement/cluster"
)

// Main runs the command line of this process and returns its exit code. Stamp is the version
// that the linker set, or empty.
func Main(stamp string) int {
	ignoreEnvironmentProxy()
	cobra.MousetrapHelpText = "" // cobra would refuse to start from Windows Explorer
	version := buildVersion(stamp)
	code, isService := service.Run(func(ctx context.Context, log io.Writer) int {
		env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: log, Stderr: log, Version: version}
		return runUntilStopped(ctx, env, func(ctx context.Context) int { return Run(ctx, env, os.Args[1:]) })
	})
	if isService {
		return code
	}
	return runWithSignals(version)
}

// runUntilStopped runs a Windows service. The end of stop has the effect of SIGTERM: a daemon drains,
// and any other command is cancelled.
func runUntilStopped(stop context.Context, env *cmdutil.Env, run func(context.Context) int) int {
	ctx, cancel := context.WithCancel(context.WithoutCancel(stop))
	defer cancel()
	defer context.AfterFunc(stop, func() {
		if !env.RequestDrain() {
			cancel()
		}
	})()
	return run(ctx)
}

// awaitInterrupt returns the signal that cancels the command. A supervised daemon drains through any number of
// SIGTERMs, because one for the process group also reaches it through its supervisor.
func awaitInterrupt(signals <-chan os.Signal, env *cmdutil.Env, isSupervised bool) os.Signal {
	if s := <-signals; s != syscall.SIGTERM || !env.RequestDrain() {
		return s
	}
	for {
		if s := <-signals; s != syscall.SIGTERM || !isSupervised {
			return s
		}
	}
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
	env := &cmdutil.Env{Stdin: os.Stdin, Stdout: os.Stdout, Stderr: output.Filter(os.Stderr), Version: version}
	if output.IsTerminal(os.Stdout) { // A pipe or a file may get a backup or a video.
		env.Stdout = output.Filter(os.Stdout)
	}
	go func() {
		cancel(cmdutil.InterruptedError{Signal: awaitInterrupt(signals, env, daemon.IsSupervised())})
		if _, ok := <-signals; ok {
			env.RemoveScratch()
			os.Exit(cmdutil.ExitInterrupted)
		}
	}()
	if mousetrap.StartedByExplorer() {
		return runFromDesktop(ctx, env, os.Args[1:], Run)
	}
	return Run(ctx, env, os.Args[1:])
}

// Run executes one command line and returns the exit code.
func Run(ctx context.Context, env *cmdutil.Env, args []string) int {
	root := NewRoot(env)
	root.SetArgs(args)
	root.SetIn(env.Stdin)
	root.SetOut(env.Stdout)
	root.SetErr(env.Stderr)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return cmdutil.ExitOK
	}
	if code, ok := errors.AsType[cmdutil.ChildExitError](err); ok {
		return int(code)
	}
	if cause := context.Cause(ctx); cmdutil.IsInterrupt(cause) {
		err = cause
	}
	for _, line := range errorLines(err) {
		fmt.Fprintf(env.Stderr, "distorch: %s\n", line)
	}
	if shown, ok := errors.AsType[interface {
		error
		Excerpt() string
	}](err); ok {
		for line := range strings.SplitSeq(shown.Excerpt(), "\n") {
			fmt.Fprintf(env.Stderr, "  %s\n", line)
		}
	}
	return cmdutil.ExitCode(err)
}

// errorLines are what is shown of an error: one line, or one for each problem of
// a cluster file, which names its place in the file.
func errorLines(err error) []string {
	if file, ok := errors.AsType[*cluster.Error](err); ok {
		return strings.Split(file.Error(), "\n")
	}
	return []string{cmdutil.OneLine(err)}
}
