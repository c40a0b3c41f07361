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
	"strconv"

	"golang.org/x/sys/unix"
)

const diskBytes = 256 << 20

// disk is a file system in RAM that is mounted nowhere: it lives as long as this
// process has it open, and nothing of it is left after a kill.
type disk struct{ root *os.File }

func newDisk() (*disk, error) {
	fs, err := unix.Fsopen("tmpfs", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("a disk of its own for each process: %w; run as root", err)
	}
	defer unix.Close(fs)
	if err := errors.Join(unix.FsconfigSetString(fs, "size", strconv.Itoa(diskBytes)), unix.FsconfigCreate(fs)); err != nil {
		return nil, fmt.Errorf("a disk of %d bytes: %w", diskBytes, err)
	}
	fd, err := unix.Fsmount(fs, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("a disk of %d bytes: %w", diskBytes, err)
	}
	return &disk{os.NewFile(uintptr(fd), "disk")}, nil
}

// path is the disk's folder for other processes.
func (d *disk) path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), d.root.Fd()) }

const filler = "filler"

func fillDisk(_ context.Context, w *world, name string) error {
	f, err := os.Create(filepath.Join(w.disks[name].path(), filler))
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
	return os.Remove(filepath.Join(w.disks[name].path(), filler))
}
