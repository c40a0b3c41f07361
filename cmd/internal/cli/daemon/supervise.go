// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/setup"
)

const (
	// supervisedVariable is set in the child's environment. It lacks the prefix of the settings.
	supervisedVariable = "SUPERVISED_BY_DISTORCH"
	// exitPanic is the Go runtime's exit code. It equals cmdutil.ExitUsage, so a child uses exitChildUsage for that.
	exitPanic      = 2
	exitChildUsage = 64
	// The supervisor stops after maxCrashes crashes without a run of stableTime between them.
	maxCrashes = 5
	stableTime = time.Minute
)

// IsSupervised reports whether this process is the child of a daemon in a terminal.
func IsSupervised() bool { return os.Getenv(supervisedVariable) != "" }

// runSupervised calls serve. A daemon in a terminal has no service manager, so it runs the command in a child
// process instead, and restarts that after a panic. joinFile may be empty.
func runSupervised(cmd *cobra.Command, env *cmdutil.Env, joinFile string, serve func() error) error {
	if IsSupervised() {
		return runAsChild(cmd, env, serve)
	}
	program, err := os.Executable()
	if err != nil || !output.IsTerminal(env.Stdin) && !output.IsTerminal(env.Stderr) || slices.ContainsFunc([]string{joinFile, env.ConfigFile}, isReadableOnce) {
		return serve()
	}
	return supervise(cmd.Context(), env, program, os.Args[1:])
}

// isReadableOnce reports whether a path means standard input or a pipe, which a restarted child could not read.
func isReadableOnce(path string) bool {
	info, err := os.Stat(path)
	return path == "-" || path == "/dev/stdin" || err == nil && !info.Mode().IsRegular()
}

// supervise runs a program until it exits for another reason than a panic.
func supervise(ctx context.Context, env *cmdutil.Env, program string, args []string) error {
	drain := env.EnableDrain()
	for crashes := 1; ; crashes++ {
		began := time.Now()
		code, isStopped, err := runChild(ctx, env, drain, program, args)
		if time.Since(began) > stableTime {
			crashes = 1
		}
		switch {
		case err != nil:
			return fmt.Errorf("run %s: %w", program, err)
		case code == exitChildUsage, code == setup.ExitDamagedFlags:
			return cmdutil.ChildExitError(cmdutil.ExitUsage)
		case code == setup.ExitDamagedDatabase, code == setup.ExitFullDisk:
			return cmdutil.ChildExitError(cmdutil.ExitFailure)
		case code != exitPanic || isStopped:
			return cmdutil.ChildExitError(code)
		case crashes == maxCrashes:
			return fmt.Errorf("the process crashed %d times in a row; please report it with the file from `distorch doctor --bundle`", crashes)
		}
		fmt.Fprintln(env.Stderr, "distorch: restarting after an internal error; please report it with the file from `distorch doctor --bundle`")
	}
}

// runChild returns the exit code of one run, and whether the child was asked to stop.
func runChild(ctx context.Context, env *cmdutil.Env, drain <-chan struct{}, program string, args []string) (code int, isStopped bool, err error) {
	child := exec.CommandContext(ctx, program, args...)
	child.Env, child.Stdout, child.Stderr = append(os.Environ(), supervisedVariable+"=1"), output.Unfiltered(env.Stdout), output.Unfiltered(env.Stderr)
	input, err := child.StdinPipe()
	if err != nil {
		return 0, false, err
	}
	child.Cancel = input.Close // Ctrl-C reaches the child too, and a second signal would skip its shutdown
	if err := child.Start(); err != nil {
		return 0, false, err
	}
	exited := make(chan error, 1)
	go func() { exited <- child.Wait() }()
	select {
	case err = <-exited:
	case <-drain:
		_ = child.Process.Signal(syscall.SIGTERM) // this fails on Windows, whose console notifies the child itself
		err, isStopped = <-exited, true
	}
	if code = child.ProcessState.ExitCode(); code < 0 { // killed by a signal
		return 0, false, err
	}
	return code, isStopped || ctx.Err() != nil, nil
}

// runAsChild calls serve, and interrupts it when the supervisor stops or dies.
func runAsChild(cmd *cobra.Command, env *cmdutil.Env, serve func() error) error {
	ctx, cancel := context.WithCancelCause(cmd.Context())
	defer cancel(nil)
	cmd.SetContext(ctx)
	go func() {
		if awaitSupervisor(env.Stdin) == nil {
			cancel(cmdutil.InterruptedError{Signal: os.Interrupt})
		}
	}()
	err := serve()
	if code := setup.FindExitCode(err); code != 0 {
		return cmdutil.WithExitCode(code, err)
	}
	if cmdutil.ExitCode(err) == cmdutil.ExitUsage {
		return cmdutil.WithExitCode(exitChildUsage, err)
	}
	return err
}

// awaitSupervisor returns nil when the supervisor has closed the child's input or has ended.
func awaitSupervisor(input io.Reader) error {
	if runtime.GOOS != "windows" { // there, a pending read of standard input can block the loading of a DLL
		_, err := io.Copy(io.Discard, input)
		return err
	}
	parent, err := os.FindProcess(os.Getppid())
	if err == nil {
		_, err = parent.Wait()
	}
	return err
}
