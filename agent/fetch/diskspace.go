// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fetch

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/agent/disk"
)

// room says whether the disk takes what is still to come of a file of total bytes; where
// that is not known (0), whether it takes anything.
func (f *fetching) room(total int64) error {
	if f.free == nil {
		return nil
	}
	dir := filepath.Dir(f.file)
	free, err := f.free(dir)
	if err != nil {
		return nil //nolint:nilerr // not known: the disk says itself when it is full
	}
	more, spare := total-f.note.Bytes, disk.Spare(free, brought(dir))
	if total == 0 {
		more = 1
	}
	if more <= max(spare, 0) {
		return nil
	}
	const gb = 1e9
	wanted := fmt.Sprintf("%s needs %.2f GB more", f.model.Name, float64(more)/gb)
	if total == 0 {
		wanted = fmt.Sprintf("%s has %.2f GB so far and its total size is unknown", f.model.Name, float64(f.note.Bytes)/gb)
	}
	return fmt.Errorf("%s; the disk of %s has %.2f GB left and keeps %.2f GB free: free some space, or set models.fetched to a folder on a larger disk",
		wanted, dir, float64(free)/gb, float64(free-spare)/gb)
}

// brought is how many bytes the files in dir have that lists brought, whole ones and parts.
func brought(dir string) (bytes int64) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return 0
	}
	for _, f := range files {
		name, whole := strings.CutSuffix(f.Name(), sumEnding)
		if !whole && !strings.HasSuffix(name, partEnding) {
			continue
		}
		if info, err := os.Stat(filepath.Join(dir, name)); err == nil {
			bytes += info.Size()
		}
	}
	return bytes
}
