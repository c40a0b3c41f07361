// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !windows

package store

import (
	"os"

	"golang.org/x/sys/unix"
)

// unlock releases the lock of a file that is about to be closed.
func unlock(f *os.File) {
	_ = unix.Flock(int(f.Fd()), unix.LOCK_UN) //nolint:errcheck // closing the file releases it too
}
