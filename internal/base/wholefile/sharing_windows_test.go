// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wholefile

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/windows"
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

func TestOpenWaitsForARename(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	if err := Bytes(path, Private, []byte("new")); err != nil {
		t.Fatal(err)
	}
	// A rename holds such a handle.
	renaming, err := windows.CreateFile(windows.StringToUTF16Ptr(path), windows.DELETE, windows.FILE_SHARE_READ, nil, windows.OPEN_EXISTING, 0, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := retryOpen(path, func(uint32) {}); !errors.Is(err, windows.ERROR_SHARING_VIOLATION) {
		t.Errorf("the rename never ends: got %v", err)
	}
	f, err := retryOpen(path, func(uint32) { _ = windows.CloseHandle(renaming) })
	if err != nil {
		t.Fatalf("the rename ends meanwhile: %v", err)
	}
	f.Close()
}
