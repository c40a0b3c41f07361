// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// TestLastBackups: a folder keeps the last ones, the new one also where the clock went back,
// and files that are no backups.
func TestLastBackups(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "backups")
	day := time.Date(2026, 5, 1, 3, 0, 0, 0, time.UTC)
	var made []string
	for _, days := range []int{0, 1, 2, 3, -9} {
		path, err := nextBackupPath(dir, day.AddDate(0, 0, days))
		if err != nil {
			t.Fatal(err)
		}
		for _, p := range []string{path, filepath.Join(dir, "notes.txt")} {
			if err := os.WriteFile(p, nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := pruneBackups(path, 3); err != nil {
			t.Fatal(err)
		}
		made = append(made, path)
	}
	got, err := filepath.Glob(filepath.Join(dir, "*"))
	if err != nil {
		t.Fatal(err)
	}
	want := []string{made[4], made[2], made[3], filepath.Join(dir, "notes.txt")}
	if !slices.Equal(got, want) {
		t.Errorf("the folder has %v, want %v", got, want)
	}
	if _, err := nextBackupPath(filepath.Join(dir, "notes.txt"), day); cmdutil.ExitCode(err) != cmdutil.ExitUsage {
		t.Errorf("a file as folder: %v", err)
	}
}

func TestIncompleteBackupIsAnError(t *testing.T) {
	if err := checkComplete(backup.About{DamagedBlobs: 1}); err != nil {
		t.Errorf("a backup that has every file: %v", err)
	}
	if checkComplete(backup.About{UnreadableBlobs: 1}) == nil {
		t.Error("a backup without an unreadable file counts as complete")
	}
}
