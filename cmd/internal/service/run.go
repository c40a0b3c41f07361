// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package service

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// Run is for Windows, where a service must answer the system.
func Run(func(ctx context.Context, log io.Writer) int) (code int, ok bool) { return 0, false }

// runCommand runs one of the system's commands and returns what it printed.
func runCommand(ctx context.Context, name string, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, name, args...).CombinedOutput()
	text := strings.TrimSpace(string(out))
	if err != nil {
		return text, fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, text)
	}
	return text, nil
}

// write replaces a world-readable file.
func write(path, text string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return wholefile.Bytes(path, 0o644, []byte(text))
}
