// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"errors"
	"os/exec"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/internal/base/netns"
)

const stopWithin = 20 * time.Second

// Process is a child process whose memory and CPU time can be read.
type Process struct{ *child.Process }

// Launch starts cmd on host, or in this machine's own network if host is nil. Its output is
// appended to the file log.
func Launch(host *netns.Host, name, log string, cmd *exec.Cmd) (*Process, error) {
	p, err := child.Start(name, cmd, log, func(cmd *exec.Cmd) error { return startOn(host, cmd) })
	if err != nil {
		return nil, err
	}
	return &Process{p}, nil
}

func startOn(host *netns.Host, cmd *exec.Cmd) error {
	if host == nil {
		return cmd.Start()
	}
	return host.Start(cmd)
}

// await waits until the process has written the file ready.
func (p *Process) await(ctx context.Context, ready string) error {
	ctx, cancel := context.WithTimeout(ctx, ReadyWithin)
	defer cancel()
	if _, err := p.AwaitFile(ctx, ready); err != nil {
		return errors.Join(err, errors.New(strings.Join(p.Tail(20), "\n")))
	}
	return nil
}

// Stop shuts the process down gracefully. It fails if the process had already exited, exits with
// an error or has to be killed.
func (p *Process) Stop() error {
	if err := p.Exit(); err != nil {
		return err
	}
	if err := p.Process.Stop(stopWithin); err != nil || p.Succeeded() {
		return err
	}
	return p.Exit()
}
