// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os/exec"
	"path"
)

// run runs a program, and returns its standard output followed by its standard error, at most
// maxOutput bytes. Separate pipes keep a log message out of the middle of a line.
func run(ctx context.Context, name string, args ...string) ([]byte, error) {
	if !path.IsAbs(name) {
		found, err := exec.LookPath(name)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, fs.ErrNotExist)
		}
		name = found
	}
	cmd := exec.CommandContext(ctx, name, args...)
	var out, messages limited
	cmd.Stdout, cmd.Stderr = &out, &messages
	cmd.WaitDelay = driverTimeout / 10
	err := cmd.Run()
	if errors.Is(err, exec.ErrNotFound) { // Windows reports this for a missing path too.
		return nil, fmt.Errorf("%s: %w", name, fs.ErrNotExist)
	}
	if len(messages.b) > 0 {
		_, _ = out.Write(append([]byte("\n"), messages.b...)) // It never fails.
	}
	if out.over {
		err = errors.Join(err, fmt.Errorf("%s prints without end", name))
	}
	return out.b, err
}

// limited is a writer that keeps only the first maxOutput bytes.
type limited struct {
	b    []byte
	over bool
}

func (l *limited) Write(p []byte) (int, error) {
	remaining := maxOutput - len(l.b)
	l.over = l.over || len(p) > remaining
	l.b = append(l.b, p[:min(len(p), remaining)]...)
	return len(p), nil
}
