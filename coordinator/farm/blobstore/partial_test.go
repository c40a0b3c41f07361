// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
)

// badInode is a directory entry whose metadata cannot be read.
type badInode struct{ fs.DirEntry }

func (badInode) Info() (fs.FileInfo, error) { return nil, syscall.EIO }

func TestListingContinuesAfterReadErrors(t *testing.T) {
	f := &folder{dir: t.TempDir(), readSpace: (&smallDisk{total: 1 << 30}).readSpace}
	for _, key := range []string{"a/1", "b/1", "b/2", "c"} {
		mustPut(t, f, key, "x")
	}
	var keys []string
	l := &listing{folder: f, fn: func(info Info) error { keys = append(keys, info.Key); return nil }}
	l.readDir = func(dir string) ([]fs.DirEntry, error) {
		if filepath.Base(dir) == "a" {
			return nil, syscall.EIO
		}
		entries, err := os.ReadDir(dir)
		entries[0] = badInode{entries[0]}
		return entries, err
	}
	top, _ := os.ReadDir(f.dir)
	if err := l.run(t.Context(), "", top); !errors.Is(err, ErrIncomplete) || !slices.Equal(keys, []string{"b/1", "b/2", "c"}) {
		t.Errorf("listed %q, error %v", keys, err)
	}
}

// undeletable fails to delete the blob "a".
type undeletable struct{ Store }

func (s undeletable) Delete(ctx context.Context, key string) error {
	if key == "a" {
		return syscall.EIO
	}
	return s.Store.Delete(ctx, key)
}

func TestDeleteAllContinuesAfterOneFailure(t *testing.T) {
	s := undeletable{NewMemory()}
	mustPut(t, s, "b", "x")
	requireError(t, DeleteAll(t.Context(), s, []string{"a", "b"}), syscall.EIO, "")
	_, err := s.Get(t.Context(), "b")
	requireError(t, err, ErrNotFound, "")
}
