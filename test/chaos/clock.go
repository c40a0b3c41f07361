// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
)

// clockFile says by how many seconds the wall clocks are ahead (internal/base/wallclock).
func clockFile(dir string) string { return filepath.Join(dir, "clock") }

// jump sets a process's wall clock ahead, or back with 0.
func jump(seconds int) func(context.Context, *world, string) error {
	return func(_ context.Context, w *world, name string) error {
		if err := os.WriteFile(clockFile(w.dir), []byte(strconv.Itoa(seconds)), 0o600); err != nil {
			return err
		}
		return w.c.Process(name).Signal(syscall.SIGUSR2)
	}
}
