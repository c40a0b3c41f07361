// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/diskspace"
)

func TestFolderLeavesSpaceForEtcd(t *testing.T) {
	const blob = "ten bytes."
	for _, c := range []struct {
		free, total int64
		want        error
	}{
		{maxReserve + 10, 1 << 40, nil}, {maxReserve + 9, 1 << 40, ErrFull}, {110, 400, nil}, {109, 400, ErrFull}, {0, 0, nil},
	} {
		f := &folder{dir: t.TempDir(), readSpace: func(string) (int64, int64, error) { return c.free, c.total, nil }}
		err := PutBytes(t.Context(), f, "a", []byte(blob))
		if !errors.Is(err, c.want) || err != nil && !strings.Contains(err.Error(), "reserved for etcd") {
			t.Errorf("%d of %d bytes are free: %v, want %v", c.free, c.total, err, c.want)
		}
	}
	if free, total, err := diskspace.Read(t.TempDir()); err != nil || free <= 0 || free > total {
		t.Errorf("this disk has %d of %d bytes free: %v", free, total, err)
	}
}

// smallDisk simulates a disk of total bytes that holds only the folder. It records the lowest free space.
type smallDisk struct{ total, minFree int64 }

func (d *smallDisk) readSpace(dir string) (free, total int64, err error) {
	free = d.total
	err = fs.WalkDir(os.DirFS(dir), ".", func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			free -= info.Size()
		}
		return err
	})
	d.minFree = min(d.minFree, free)
	return free, d.total, err
}

func TestOnlyOutcomesUseTheReserve(t *testing.T) {
	const total, reserve = 8 << 20, 2 << 20
	disk := &smallDisk{total: total, minFree: total}
	f := &folder{dir: t.TempDir(), readSpace: disk.readSpace}
	putUnknownSize := func(size int) error {
		return f.Put(t.Context(), "files/output/a", struct{ io.Reader }{bytes.NewReader(make([]byte, size))}, -1)
	}
	requireError(t, putUnknownSize(total-reserve+1), ErrFull, "reserved for etcd")
	if free, _, _ := disk.readSpace(f.dir); free != total || disk.minFree < reserve {
		t.Errorf("a refused result left %d bytes free, and %d while it was written", free, disk.minFree)
	}
	if err := putUnknownSize(total - reserve); err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"files/output/b", "files/input/b", "bodies/b", "user/b"} {
		requireError(t, PutBytes(t.Context(), f, key, []byte("x")), ErrFull, "comfy.storage")
	}
	for _, key := range []string{"history/a", "batches/a/0.done", "files/records/output/a", "files/evicted/output/a"} {
		mustPut(t, f, key, strings.Repeat("x", reserve/8))
	}
	requireError(t, PutBytes(t.Context(), f, "history/b", []byte("x")), ErrFull, "reserved for etcd")
}

func TestMissingBytes(t *testing.T) {
	const total, usable, size = 8 << 20, 6 << 20, 7 << 20
	disk := &smallDisk{total: total}
	f := &folder{dir: t.TempDir(), readSpace: disk.readSpace}
	for _, announced := range []int64{size, -1} {
		err := f.Put(t.Context(), "a", struct{ io.Reader }{bytes.NewReader(make([]byte, size))}, announced)
		if got := MissingBytes(err, size); got != size-usable {
			t.Errorf("size %d: %d bytes are missing, want %d", announced, got, size-usable)
		}
	}
	f.readSpace = func(string) (int64, int64, error) { return 30, 400, nil }
	if got := MissingBytes(PutBytes(t.Context(), f, "a", []byte("x")), 1); got != 71 {
		t.Errorf("with other data in the reserve, %d bytes are missing, want 71", got)
	}
	if got := MissingBytes(ErrFull, 5); got != 5 {
		t.Errorf("with unknown free space, %d bytes are missing, want 5", got)
	}
}
