// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"errors"
	"fmt"
	"io"
	"os"
)

// ErrInUse is returned for a file that another process has locked.
var ErrInUse = errors.New("another process has it")

// Lock locks a file until the result is closed or the process ends. It creates a missing file, and returns ErrInUse
// instead of waiting for another holder.
func Lock(path string) (io.Closer, error) {
	lock, err := openLocked(path)
	if err != nil {
		return nil, fmt.Errorf("lock %s: %w", path, err)
	}
	return lock, nil
}

// lockedFile is an open file whose lock this process holds.
type lockedFile struct{ *os.File }

// Close releases the lock and closes the file. Closing alone can leave the file locked, because a child process
// shares its parent's open files from fork until exec.
func (f lockedFile) Close() error {
	unlock(f.File)
	return f.File.Close()
}
