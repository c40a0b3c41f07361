// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"os"

	"golang.org/x/sys/windows"
)

// openLocked opens or creates a file for reading and writing, and locks it. It returns ErrInUse instead of waiting.
// etcd's TryLockFile cannot do this on Windows: it panics on these flags, and reports success for a locked file.
//
// The lock covers the first byte, like those of etcd and of released versions. Windows enforces it, so only the
// returned file can read the content.
func openLocked(path string) (*lockedFile, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if errors.Is(err, windows.ERROR_SHARING_VIOLATION) { // a released version holds it, with the right to delete
		return nil, ErrInUse
	}
	if err != nil {
		return nil, err
	}
	err = windows.LockFileEx(windows.Handle(f.Fd()), windows.LOCKFILE_EXCLUSIVE_LOCK|windows.LOCKFILE_FAIL_IMMEDIATELY, 0, 1, 0, new(windows.Overlapped))
	if errors.Is(err, windows.ERROR_LOCK_VIOLATION) {
		err = ErrInUse
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &lockedFile{f}, nil
}

// unlock does nothing, because child processes do not inherit open files on Windows.
func unlock(*os.File) {}
