// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestPieceOfZerosReplacesOldBytesWithAHole(t *testing.T) {
	const offset, size = 100, 1 << 20
	path, want := filepath.Join(t.TempDir(), "partial"), bytes.Repeat([]byte{1}, size+2*offset)
	if err := os.WriteFile(path, want, 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	clear(want[offset:][:size])
	if err := writeSparse(f, want[offset:][:size], offset, false); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the file has other bytes: %v", err)
	}
	if hole, err := f.Seek(0, unix.SEEK_HOLE); err != nil || hole >= size {
		t.Errorf("the first hole is at byte %d: %v", hole, err)
	}
}
