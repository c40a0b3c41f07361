// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
)

func TestManyFilesAreReadInBatches(t *testing.T) {
	const small = 2*batchFiles + 20
	dir := t.TempDir()
	raw := model(t)
	put(t, filepath.Join(dir, "z-model.gguf"), raw)
	for i := range small {
		put(t, filepath.Join(dir, "a", fmt.Sprintf("style%03d.safetensors", i)), []byte("small"))
	}
	last := fmt.Sprintf("style%03d", small-1)
	twins := []string{filepath.Join(dir, "a", last+".safetensors"), put(t, filepath.Join(dir, "b", last+".gguf"), []byte("small"))}
	isRead := func(l *Listing, path string) bool {
		return slices.ContainsFunc(l.Skipped, func(s Skipped) bool { return s.Path == path })
	}
	c := New(Folders{Dirs: []string{dir}})

	l, err := c.LookFor()
	if err != nil || !slices.Equal(paths(l, dir), []string{"z-model.gguf"}) || l.Pending != small+2-largestFiles || isRead(l, twins[0]) {
		t.Fatalf("first look: %v with %d pending, %v; want the largest files alone", paths(l, dir), l.Pending, err)
	}
	if l, err = c.LookFor("a/" + last); err != nil || !isRead(l, twins[0]) || !isRead(l, twins[1]) {
		t.Fatalf("a look for %s did not read both files of that name: %v", last, err)
	}
	for before := l.Pending; before > 0; before = l.Pending {
		if l, err = c.LookNext(); err != nil || l.Pending != max(0, before-batchFiles) {
			t.Fatalf("%d pending after %d, %v", l.Pending, before, err)
		}
	}
	if len(l.Entries) != 1 || len(l.Skipped) != small+1 {
		t.Errorf("%d entries and %d skipped files at the end, want 1 and %d", len(l.Entries), len(l.Skipped), small+1)
	}
}

func TestFewFilesAreReadAtOnce(t *testing.T) {
	dir := t.TempDir()
	for i := range batchFiles {
		put(t, filepath.Join(dir, fmt.Sprintf("style%03d.safetensors", i)), []byte("small"))
	}
	if l, err := New(Folders{Dirs: []string{dir}}).LookFor(); err != nil || l.Pending != 0 || len(l.Skipped) != batchFiles {
		t.Errorf("%d files read and %d pending, %v", len(l.Skipped), l.Pending, err)
	}
}
