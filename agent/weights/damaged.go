// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// DamagedError is a copy on this node's disk that does not hold any more what came.
type DamagedError struct {
	Path  string
	Model string // that it was of
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("%s is damaged: it does not hold what was copied from other nodes any more; what differs is copied anew", e.Path)
}

// Check compares a file of this node with what came, if it is a copy: the model that it
// is of now, and the sums of its files; "" is not compared. One that differs is a
// *DamagedError, and no checkpoint any more: whoever opens the copy next compares its
// pieces, and brings those that differ.
func (s *Shelf) Check(path, model, sums string) error {
	if !s.keeps(filepath.Dir(path)) {
		return nil
	}
	dir := s.folder(filepath.Base(filepath.Dir(path)))
	n, ok := noteOf(dir)
	if !ok || (model == "" || model == n.Model) && (sums == "" || s.folder(sums) == dir) {
		return nil
	}
	damaged := &DamagedError{path, n.Model}
	if err := s.withdraw(dir, n.Model); err != nil {
		return errors.Join(damaged, err)
	}
	return damaged
}

// withdraw takes their names from a copy's files.
func (s *Shelf) withdraw(dir, model string) error {
	names, sums, known := s.told(filepath.Base(dir))
	s.mu.Lock()
	x := s.open[dir]
	switch {
	case x != nil:
		s.mu.Unlock() // who writes a piece has the copy's mutex and waits for this one
		return x.unname()
	case names == nil:
		defer s.mu.Unlock()
		return os.RemoveAll(dir) // nothing says what its pieces are
	}
	defer s.mu.Unlock()
	x = s.shelved(dir, model, names, sums, known)
	for i := range x.there {
		x.there[i] = true
	}
	return x.unname()
}

// unname is name taken back. Each piece is compared again when it is read.
func (x *shelved) unname() error {
	x.disk.Lock()
	defer x.disk.Unlock()
	for i := range x.names { // the first one makes it a checkpoint
		if err := os.Rename(x.named(i), x.unnamed(i)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	x.whole = nil
	x.mu.Lock()
	clear(x.sure)
	x.mu.Unlock()
	return x.note()
}

// keeps says whether a folder is a copy's.
func (s *Shelf) keeps(dir string) bool {
	own, err := filepath.Abs(s.Dir)
	return err == nil && filepath.Dir(dir) == own
}

// Holds reports whether a file is a copy in this cache. A nil Shelf holds nothing.
func (s *Shelf) Holds(path string) bool { return s != nil && s.keeps(filepath.Dir(path)) }

// Remove deletes the copy that a file belongs to. It does nothing for a file outside the cache.
func (s *Shelf) Remove(path string) error {
	if !s.Holds(path) {
		return nil
	}
	dir := s.folder(filepath.Base(filepath.Dir(path)))
	s.mu.Lock()
	if x := s.open[dir]; x != nil {
		s.mu.Unlock() // a writer holds the copy's mutex and waits for this one
		return x.unname()
	}
	defer s.mu.Unlock()
	return os.RemoveAll(dir)
}
