// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// DamagedError reports a cached copy that no longer matches the downloaded bytes.
type DamagedError struct {
	Path  string
	Model string // that it was of
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("%s is damaged: it no longer matches the download from other nodes; the differing parts are copied again", e.Path)
}

// Check compares a cached file's current model id and checksums with those at download time. An
// empty argument is not compared. On a mismatch it returns a *DamagedError and withdraws the
// checkpoint. The next Open verifies its pieces and downloads those that differ.
func (s *Shelf) Check(path, model, sums string) error {
	if !s.isCopyDir(filepath.Dir(path)) {
		return nil
	}
	dir := s.folder(filepath.Base(filepath.Dir(path)))
	n, ok := readManifest(dir)
	if !ok || (model == "" || model == n.Model) && (sums == "" || s.folder(sums) == dir) {
		return nil
	}
	damaged := &DamagedError{path, n.Model}
	if err := s.withdraw(dir, n.Model); err != nil {
		return errors.Join(damaged, err)
	}
	return damaged
}

// withdraw renames a copy's files so that they no longer look like a checkpoint.
func (s *Shelf) withdraw(dir, model string) error {
	names, sums, known := s.readFileList(filepath.Base(dir))
	s.mu.Lock()
	x := s.open[dir]
	switch {
	case x != nil:
		s.mu.Unlock() // who writes a piece has the copy's mutex and waits for this one
		return x.unpublish()
	case names == nil:
		defer s.mu.Unlock()
		return removeCopy(dir) // Its pieces are unknown without the file list.
	}
	defer s.mu.Unlock()
	x = s.newEntry(dir, model, names, sums, known)
	for i := range x.there {
		x.there[i] = true
	}
	return x.unpublish()
}

// unpublish reverses publish. Each piece is verified again when it is read.
func (x *cacheEntry) unpublish() error {
	x.disk.Lock()
	defer x.disk.Unlock()
	for i := range x.names { // the first one makes it a checkpoint
		if err := wholefile.Rename(x.finalPath(i), x.partialPath(i)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	x.whole = nil
	x.mu.Lock()
	clear(x.verified)
	x.mu.Unlock()
	return x.writeManifest()
}

// isCopyDir reports whether a folder belongs to this cache.
func (s *Shelf) isCopyDir(dir string) bool {
	own, err := filepath.Abs(s.Dir)
	return err == nil && filepath.Dir(dir) == own && isCopyName(filepath.Base(dir))
}

// Holds reports whether a file is a copy in this cache. A nil Shelf holds nothing.
func (s *Shelf) Holds(path string) bool { return s != nil && s.isCopyDir(filepath.Dir(path)) }

// Remove deletes the copy that a file belongs to. It does nothing for a file outside the cache.
func (s *Shelf) Remove(path string) error {
	if !s.Holds(path) {
		return nil
	}
	dir := s.folder(filepath.Base(filepath.Dir(path)))
	s.mu.Lock()
	if x := s.open[dir]; x != nil {
		s.mu.Unlock() // a writer holds the copy's mutex and waits for this one
		return x.unpublish()
	}
	defer s.mu.Unlock()
	return removeCopy(dir)
}
