// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wholefile

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestRenameWaitsForReaders(t *testing.T) {
	dir := t.TempDir()
	from, to := filepath.Join(dir, "from"), filepath.Join(dir, "to")
	for _, open := range []string{from, to} {
		err := errors.Join(Bytes(from, Private, []byte("new")), Bytes(to, Private, []byte("old")))
		reader, openErr := os.Open(open)
		if err != nil || openErr != nil {
			t.Fatal(err, openErr)
		}
		err = retryRename(from, to, func(uint32) {})
		if got, _ := os.ReadFile(to); !errors.As(err, new(*os.LinkError)) || string(got) != "old" {
			t.Errorf("%s stays open: got %q, %v", open, got, err)
		}
		err = retryRename(from, to, func(uint32) { reader.Close() })
		if got, _ := os.ReadFile(to); err != nil || string(got) != "new" {
			t.Errorf("%s is closed meanwhile: got %q, %v", open, got, err)
		}
	}
	if err := retryRename(from, to, func(uint32) { t.Error("waited for a missing file") }); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a missing file: got %v", err)
	}
}
