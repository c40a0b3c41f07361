// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package fileid

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestReplacedFileDiffers(t *testing.T) {
	dir := t.TempDir()
	high, low := filepath.Join(dir, "high"), filepath.Join(dir, "low")
	read := func(path string) uint64 {
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		inode, changed := Read(path, info)
		if changed < info.ModTime().UnixNano() {
			t.Errorf("%s changed at %d, before it was written at %v", path, changed, info.ModTime())
		}
		return inode
	}
	if err := errors.Join(os.WriteFile(high, nil, 0o600), os.WriteFile(low, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	old, want := read(high), read(low)
	if err := os.Rename(low, high); err != nil {
		t.Fatal(err)
	}
	if got := read(high); got == old || got != want {
		t.Errorf("got inode %d, want %d instead of %d", got, want, old)
	}
}
