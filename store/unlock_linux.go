// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"os"

	"golang.org/x/sys/unix"
)

// unlock releases the locks of a file that is about to be closed. etcd takes open file description locks where the
// kernel has them, and bbolt calls flock.
//
//nolint:errcheck // closing the file releases them too
func unlock(f *os.File) {
	_ = unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_UNLCK})
	_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
}
