// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package child launches and stops child processes that write their output to a log file.
//
// Quickstart, the benchmarks and the chaos and Kubernetes suites use it. The agent starts its processes
// itself, with Detach, EndWithParent and MayHoldSecret. The package imports nothing of distorch. One goroutine waits for each process, and the caller of Start must call Stop or Kill.
// A child gets no signals from the terminal, so that its parent can stop it in order. On Linux it
// gets SIGTERM when its parent dies.
package child

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// Process is a running or ended child process.
type Process struct {
	Name     string
	Log      string // path of the log file
	cmd      *exec.Cmd
	done     chan struct{}
	err      error // from Wait; valid once done is closed
	stopping bool
}

// Start starts cmd and appends its output to the file log. If start is not nil, it is called
// instead of cmd.Start, for example to enter a network namespace.
func Start(name string, cmd *exec.Cmd, log string, start func(*exec.Cmd) error) (*Process, error) {
	f, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}
	defer f.Close() // the child has its own descriptor
	cmd.Stdout, cmd.Stderr = f, f
	Detach(cmd)
	if start == nil {
		start = (*exec.Cmd).Start
	}
	if err := start(cmd); err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}
	p := &Process{Name: name, Log: log, cmd: cmd, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.err = cmd.Wait()
	}()
	return p, nil
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Ended reports whether the process has exited although Ask was not called.
func (p *Process) Ended() bool {
	select {
	case <-p.done:
		return !p.stopping
	default:
		return false
	}
}

// Exit returns nil while the process runs. Afterwards it returns an error with the exit status
// and the end of the log, also for status 0.
func (p *Process) Exit() error {
	select {
	case <-p.done:
		return fmt.Errorf("%s ended: %v\n%s", p.Name, p.cmd.ProcessState, strings.Join(p.Tail(reportedLines), "\n"))
	default:
		return nil
	}
}

// Succeeded waits for the process to exit and reports whether its status was 0.
func (p *Process) Succeeded() bool {
	<-p.done
	return p.err == nil
}

// Signal sends a signal to the process.
func (p *Process) Signal(s os.Signal) error {
	if err := p.cmd.Process.Signal(s); err != nil {
		return errors.Join(fmt.Errorf("send %v to %s: %w", s, p.Name, err), p.Exit())
	}
	return nil
}

// Kill kills the process and waits for it. It fails if the process had already exited.
func (p *Process) Kill() error {
	err := p.Signal(os.Kill)
	<-p.done
	return err
}

// Ask requests a graceful shutdown and does not wait for it.
func (p *Process) Ask() {
	if p.Ended() {
		return
	}
	p.stopping = true
	_ = terminate(p.cmd.Process) // it may have exited meanwhile
}

// Stop requests a graceful shutdown and waits for it. After grace it kills the process and
// returns an error.
func (p *Process) Stop(grace time.Duration) error {
	p.Ask()
	select {
	case <-p.done:
		return nil
	case <-time.After(grace):
		return errors.Join(fmt.Errorf("%s (process %d) did not end in %s and was killed", p.Name, p.PID(), grace), p.Kill())
	}
}

const (
	pollEvery     = 20 * time.Millisecond
	tailBytes     = 16 << 10 // Tail reads at most this much of a log
	reportedLines = 20
)

// AwaitFile waits until the process has written the file, and returns its content.
// An empty file counts as unwritten, because os.WriteFile creates a file before it writes it.
// It fails if the process ends first.
func (p *Process) AwaitFile(ctx context.Context, path string) ([]byte, error) {
	tick := time.NewTicker(pollEvery)
	defer tick.Stop()
	for {
		raw, err := wholefile.Read(path)
		if err == nil && len(raw) > 0 {
			return raw, nil
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		select {
		case <-p.done:
			if p.err != nil {
				return nil, fmt.Errorf("%s ended before it was ready: %w", p.Name, p.err)
			}
			return nil, fmt.Errorf("%s ended before it was ready, without an error", p.Name)
		case <-ctx.Done():
			return nil, fmt.Errorf("%s is not ready: %w", p.Name, context.Cause(ctx))
		case <-tick.C:
		}
	}
}

// Tail returns the last lines of the process's log.
func (p *Process) Tail(lines int) []string {
	f, err := os.Open(p.Log)
	if err != nil {
		return []string{err.Error()}
	}
	defer f.Close()
	if info, err := f.Stat(); err == nil && info.Size() > tailBytes {
		_, _ = f.Seek(-tailBytes, io.SeekEnd) // else it is read from its beginning
	}
	raw, err := io.ReadAll(io.LimitReader(f, tailBytes))
	if err != nil {
		return []string{err.Error()}
	}
	all := strings.Split(string(bytes.TrimSpace(raw)), "\n")
	return all[max(0, len(all)-lines):]
}
