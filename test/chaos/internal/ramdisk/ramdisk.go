// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

// Package ramdisk makes small file systems in RAM, which a fault can fill.
//
// The chaos suites import it.
package ramdisk

import (
	"errors"
	"fmt"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// Bytes is the size of each disk.
const Bytes = 256 << 20

// Disk is a tmpfs that is mounted nowhere. It exists while this process has it open, so a kill leaves nothing behind.
type Disk struct{ root *os.File }

// New returns an empty disk. Without root, the error matches fs.ErrPermission.
func New() (*Disk, error) {
	fs, err := unix.Fsopen("tmpfs", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a RAM disk: %w; run as root", err)
	}
	defer unix.Close(fs)
	if err := errors.Join(unix.FsconfigSetString(fs, "size", strconv.Itoa(Bytes)), unix.FsconfigCreate(fs)); err != nil {
		return nil, fmt.Errorf("create a RAM disk of %d bytes: %w", Bytes, err)
	}
	fd, err := unix.Fsmount(fs, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("mount a RAM disk of %d bytes: %w", Bytes, err)
	}
	return &Disk{os.NewFile(uintptr(fd), "disk")}, nil
}

// Path returns the disk's folder, which other processes can use too.
func (d *Disk) Path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), d.root.Fd()) }

// Close frees the disk.
func (d *Disk) Close() error { return d.root.Close() }
