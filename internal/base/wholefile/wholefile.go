// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package wholefile writes files atomically. A reader never sees a partial file, and a crash or a full disk
// leaves the old file in place.
//
// Any package may import it.
package wholefile

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
)

// Private is the mode of a file that its owner alone reads.
const Private fs.FileMode = 0o600

// Write gives the file at path what fill writes, once all of it is on the disk.
func Write(path string, mode fs.FileMode, fill func(io.Writer) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*") // with mode 0600
	if err != nil {
		return err
	}
	err = fill(f)
	if err == nil && mode != Private {
		err = f.Chmod(mode)
	}
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}

// Bytes is Write of these bytes.
func Bytes(path string, mode fs.FileMode, content []byte) error {
	return Write(path, mode, func(w io.Writer) error {
		_, err := w.Write(content)
		return err
	})
}

// Read is os.ReadFile for a file that Write may be replacing.
func Read(path string) ([]byte, error) {
	f, err := Open(path)
	if err != nil {
		return nil, err
	}
	content, err := io.ReadAll(f)
	return content, errors.Join(err, f.Close())
}
