// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

const filler = "filler"

func fillDisk(_ context.Context, w *world, name string) error {
	f, err := os.Create(filepath.Join(w.disks[name].Path(), filler))
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = io.Copy(f, zeroes{})
	if !errors.Is(err, unix.ENOSPC) {
		return fmt.Errorf("fill the disk of %s: %w", name, err)
	}
	return nil
}

// zeroes has no end.
type zeroes struct{}

func (zeroes) Read(b []byte) (int, error) { clear(b); return len(b), nil }

func freeDisk(_ context.Context, w *world, name string) error {
	return os.Remove(filepath.Join(w.disks[name].Path(), filler))
}
