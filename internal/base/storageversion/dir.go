// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package storageversion

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// File is the name of the record in a data directory.
const File = "storage.json"

// InDir returns the place of a data directory, without steps. Its Swap does not detect other writers, so
// a migration must hold the directory's locks.
func InDir(dir string) Place {
	path := filepath.Join(dir, File)
	return Place{
		Name: "the data directory (" + path + ")",
		Load: func(context.Context) ([]byte, error) { return loadFile(path) },
		Swap: func(_ context.Context, _, next []byte) error { return wholefile.Bytes(path, wholefile.Private, next) },
	}
}

// ReadDir returns the record of a data directory, or a *TooNewError if this build cannot read the directory.
func ReadDir(dir string) (Record, error) {
	raw, err := loadFile(filepath.Join(dir, File))
	if err != nil {
		return Record{}, err
	}
	return InDir(dir).Decode(raw, Current)
}

func loadFile(path string) ([]byte, error) {
	raw, err := wholefile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return raw, err
}
