// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/child"
)

const (
	// exitTimeout is how long a child that has closed its output may take to exit. Killing it would hide its exit code.
	exitTimeout = time.Second
	// maxOutputBytes is the part of the standard error that is kept.
	maxOutputBytes = 8 << 10
)

// process is a started command.
type process struct {
	stdin  io.Writer
	stdout *os.File      // The caller closes it.
	exited chan struct{} // closed after exitCode and stderr are final

	exitCode int // -1 after a signal
	stderr   tail
}

// startProcess starts a command, which the end of ctx kills. It calls onExit after the exit, unless it fails.
func startProcess(ctx context.Context, command []string, onExit func()) (*process, error) {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	p := &process{exited: make(chan struct{})}
	cmd.Env = buildEnvironment(os.Environ())
	cmd.Stderr = &p.stderr
	cmd.WaitDelay = exitTimeout
	child.Detach(cmd)
	// Wait would close the pipe of StdoutPipe before the last frames are read.
	stdout, childsEnd, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer childsEnd.Close()
	p.stdout = stdout
	cmd.Stdout = childsEnd
	if p.stdin, err = cmd.StdinPipe(); err != nil {
		return nil, errors.Join(err, stdout.Close())
	}
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // On Linux the child ends with the thread that has started it.
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		if started <- err; err != nil {
			return
		}
		release := child.EndWithParent(cmd.Process.Pid)
		_ = cmd.Wait() // The exit code has the result.
		release()
		p.exitCode = cmd.ProcessState.ExitCode()
		onExit()
		close(p.exited)
	}()
	if err := <-started; err != nil {
		return nil, errors.Join(err, stdout.Close())
	}
	return p, nil
}

// buildEnvironment returns a child's variables: the agent's without secrets, and VARIABLES of the node pack's
// workers/processes/process.py.
func buildEnvironment(own []string) []string {
	kept := slices.DeleteFunc(slices.Clone(own), func(variable string) bool {
		name, value, _ := strings.Cut(variable, "=")
		return child.MayHoldSecret(name, value)
	})
	return append(kept,
		"DISTORCH_LOOKAHEAD_CHILD=1",
		"DISTORCH_CONNECTION=",
		"DISTORCH_LOCAL_NODES=none",
		"HF_HUB_OFFLINE=1",
		"HF_HUB_DISABLE_XET=1",
		"ORT_DISABLE_TELEMETRY=1",
		"TORCH_DISABLE_NATIVE_JIT=1",
	)
}

// tail is a writer that keeps its last maxOutputBytes.
type tail struct{ text []byte }

func (t *tail) Write(data []byte) (int, error) {
	t.text = append(t.text, data...)
	t.text = t.text[max(0, len(t.text)-maxOutputBytes):]
	return len(data), nil
}

// listLines returns the lines that are not empty. It never returns nil.
func (t *tail) listLines() []string {
	isLineEnd := func(r rune) bool { return r == '\n' || r == '\r' }
	return append([]string{}, strings.FieldsFunc(string(t.text), isLineEnd)...)
}
