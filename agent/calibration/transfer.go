// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package calibration

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/distorch/distorch/agent/internal/smallfile"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// Bounds of what is carried from one folder to another.
const (
	MostFiles = 16
	MostBytes = 256 << 10
)

// ours are names of files as Path and learned give them.
var ours = regexp.MustCompile(`^[0-9a-f]{16}(\.learned)?\.json$`)

// Former is the newest calibration of the same machine by another build; nil where there is
// none. What does not read as one is passed over.
func (d Dir) Former(id Identity) *Calibration {
	files, err := d.Files()
	if err != nil {
		return nil
	}
	var newest *Calibration
	for _, raw := range files {
		c, err := Parse(raw)
		if err != nil {
			continue
		}
		same := id
		if same.Build = c.Identity.Build; same == c.Identity && (newest == nil || c.Measured.After(newest.Measured)) {
			newest = c
		}
	}
	if newest != nil {
		newest.Identity = id
	}
	return newest
}

// Files are the newest files of the folder by their names, for another one that knows
// nothing of the machine.
func (d Dir) Files() (map[string][]byte, error) {
	if d == "" {
		return nil, nil
	}
	all, err := os.ReadDir(string(d))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var infos []fs.FileInfo
	for _, e := range all {
		if info, err := e.Info(); err == nil && info.Mode().IsRegular() && ours.MatchString(e.Name()) {
			infos = append(infos, info)
		}
	}
	slices.SortFunc(infos, func(a, b fs.FileInfo) int {
		return cmp.Or(b.ModTime().Compare(a.ModTime()), cmp.Compare(a.Name(), b.Name()))
	})
	out, room := map[string][]byte{}, MostBytes
	for _, info := range infos[:min(len(infos), MostFiles)] {
		raw, err := smallfile.Read(filepath.Join(string(d), info.Name()), maxFile)
		if err != nil || len(raw) > room {
			continue
		}
		room -= len(raw)
		out[info.Name()] = raw
	}
	return out, nil
}

// Take puts files of another folder into this one, where it has none of their names.
func (d Dir) Take(files map[string][]byte) error {
	if err := CheckFiles(files); err != nil || len(files) == 0 {
		return err
	}
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return err
	}
	for name, raw := range files {
		path := filepath.Join(string(d), name)
		if _, err := os.Lstat(path); err == nil {
			continue
		}
		if err := wholefile.Bytes(path, wholefile.Private, raw); err != nil {
			return err
		}
	}
	return nil
}

// CheckFiles refuses what Files does not give.
func CheckFiles(files map[string][]byte) error {
	size := 0
	for name, raw := range files {
		if size += len(raw); !ours.MatchString(name) {
			return fmt.Errorf("%.80q is not a calibration file", name)
		}
	}
	if len(files) > MostFiles || size > MostBytes {
		return fmt.Errorf("%d files of calibrations with %d bytes are more than %d with %d", len(files), size, MostFiles, MostBytes)
	}
	return nil
}
