// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"context"
	"io/fs"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// Directory returns the place of a data directory with its steps. No other process may use the directory
// while they run.
func Directory(dir string) storageversion.Place { return directory(dir, wholefile.Bytes) }

// directory is Directory with the function by which the steps replace a file atomically.
func directory(dir string, write func(path string, mode fs.FileMode, content []byte) error) storageversion.Place {
	place := storageversion.InDir(dir)
	place.Steps = map[int]storageversion.Step{2: func(context.Context) error {
		if converted, isOld := readHistory(dir); isOld {
			return write(historyPath(dir), wholefile.Private, converted)
		}
		return nil
	}}
	return place
}

// HasOldFiles reports whether a step of Directory would change a file.
func HasOldFiles(dir string) bool {
	_, isOld := readHistory(dir)
	return isOld
}

func historyPath(dir string) string { return filepath.Join(dir, "history", "events.log") }

// readHistory returns the history in its current form, and whether the file differs from that. An unreadable
// file is not converted, because a coordinator must start without its history.
func readHistory(dir string) (converted []byte, isOld bool) {
	file, err := wholefile.Read(historyPath(dir))
	if err != nil {
		return nil, false
	}
	converted = convertHistory(file)
	return converted, !bytes.Equal(converted, file)
}
