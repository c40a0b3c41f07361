// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"io"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// This is the system call of the released versions, whatever a newer etcd does.
func TestLockExcludesOpenFileDescriptionLocks(t *testing.T) {
	checkExclusion(t, func(path string) (io.Closer, error) {
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o600)
		if err != nil {
			return nil, err
		}
		if err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}); err != nil {
			return nil, errors.Join(err, f.Close())
		}
		return f, nil
	})
}
