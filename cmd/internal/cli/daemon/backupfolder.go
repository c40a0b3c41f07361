// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// backupNamed is how backups are called in a folder that keeps the last ones: their names
// are in the order of their times.
const backupNamed = "backup-%s.distorch"

// newestBackup is the file of a backup made now in such a folder.
func newestBackup(dir string, now time.Time) (string, error) {
	if info, err := os.Stat(dir); err == nil && !info.IsDir() {
		return "", cmdutil.UsageError(fmt.Errorf("%s is a file, and --last wants a folder for several", dir))
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	return filepath.Join(dir, fmt.Sprintf(backupNamed, now.UTC().Format("20060102T150405.000Z"))), nil
}

// dropBackups removes the oldest of a folder until last are there. The newest stays
// whatever the clock said.
func dropBackups(newest string, last int) error {
	all, err := filepath.Glob(filepath.Join(filepath.Dir(newest), fmt.Sprintf(backupNamed, "*")))
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(path string) bool { return path == newest })
	slices.Sort(all)
	for _, old := range all[:max(0, len(all)+1-last)] {
		err = errors.Join(err, os.Remove(old))
	}
	return err
}
