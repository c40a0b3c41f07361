// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package store

import (
	"errors"
	"os"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"
)

// openLocked opens or creates a file for reading and writing, and locks it. It returns ErrInUse instead of waiting.
//
// Released versions take an open file description lock on Linux, and so does etcd's function. A library that calls
// flock would not exclude them.
func openLocked(path string) (*lockedFile, error) {
	f, err := fileutil.TryLockFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if errors.Is(err, fileutil.ErrLocked) {
		return nil, ErrInUse
	}
	if err != nil {
		return nil, err
	}
	return &lockedFile{f.File}, nil
}
