// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/agent/disk"
)

// marginBytes covers a copy's file list and manifest, and the piece that is being written.
const marginBytes = 8 << 20

// checkFit returns an error if more bytes do not fit after freed of the used bytes are deleted.
func (s *Shelf) checkFit(more, used, freed int64) error {
	if used-freed+more > s.Limit {
		return fmt.Errorf("models.cache allows %d MB; raise it, or delete other copies", s.Limit/1e6)
	}
	if s.Free == nil {
		return nil
	}
	if free, err := s.Free(s.Dir); err == nil && more > disk.Spare(free+freed, used-freed) {
		return fmt.Errorf("the disk has %d MB left; free some space", free/1e6)
	}
	return nil
}

// MakeSpace evicts the least recently used copies until the whole copy with a checksum id and a size
// in bytes fits. It evicts nothing if that is impossible without the models that isKept reports.
func (s *Shelf) MakeSpace(sums string, size int64, isKept func(model string) bool) (hasEvicted bool, err error) {
	if err := os.MkdirAll(s.Dir, 0o700); err != nil {
		return false, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	all, used := s.copies()
	more := size + marginBytes
	var evictable []diskEntry
	for _, c := range all {
		if c.dir == s.folder(sums) {
			more -= c.bytes
		} else if s.open[c.dir] == nil && !isKept(c.model) {
			evictable = append(evictable, c)
		}
	}
	n := 0
	for freed := int64(0); ; n++ {
		if err = s.checkFit(more, used, freed); err == nil {
			break
		}
		if n == len(evictable) {
			return false, err
		}
		freed += evictable[n].bytes
	}
	for _, c := range evictable[:n] {
		err = errors.Join(err, removeCopy(c.dir))
	}
	return n > 0, err
}

// Cached describes a complete or partial copy in the file cache.
type Cached struct {
	Model                              string // id
	Name                               string // of its first file
	TotalBytes, CopiedBytes, DiskBytes int64
	Used                               time.Time
	IsComplete                         bool
	IsOpen                             bool // a download or a stage has it open
}

// List returns the copies, least recently used first. A nil Shelf has none.
func (s *Shelf) List() (out []Cached) {
	if s == nil {
		return nil
	}
	all, _ := s.copies()
	for _, e := range all {
		c := Cached{Model: e.id(), Name: filepath.Base(e.dir), DiskBytes: e.bytes, Used: e.used}
		s.mu.Lock()
		x := s.open[e.dir] // it knows of pieces that its manifest does not list yet
		s.mu.Unlock()
		c.IsOpen = x != nil
		if names, sums, _ := s.readFileList(filepath.Base(e.dir)); names != nil {
			if x == nil {
				x = s.newEntry(e.dir, e.model, names, sums, nil)
				x.loadManifest()
			}
			_, err := os.Stat(x.finalPath(0))
			c.Name, c.TotalBytes, c.IsComplete = names[0], sums.Bytes(), err == nil
			for i, p := range sums.Pieces {
				if c.IsComplete || x.has(i) {
					c.CopiedBytes += p.Size
				}
			}
		}
		out = append(out, c)
	}
	return out
}

// id returns the model's id. The folder's name stands in for it if the manifest is missing.
func (e diskEntry) id() string { return cmp.Or(e.model, filepath.Base(e.dir)) }

// Delete deletes the copies of a model. It fails if one is open.
func (s *Shelf) Delete(model string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	all, _ := s.copies()
	for _, c := range all {
		if c.id() != model {
			continue
		}
		if s.open[c.dir] != nil {
			return errors.New("it is being downloaded; try again when that has ended")
		}
		if err := removeCopy(c.dir); err != nil {
			return err
		}
	}
	return nil
}

// removeCopy deletes a copy's folder. It keeps the file list and the manifest if the weights cannot be
// deleted, as on Windows while another program has them open.
func removeCopy(dir string) error {
	files, _ := os.ReadDir(dir) // RemoveAll reports the error
	for _, f := range files {
		if f.Name() == manifestName || f.Name() == fileListName {
			continue
		}
		if err := os.RemoveAll(filepath.Join(dir, f.Name())); err != nil {
			return err
		}
	}
	return os.RemoveAll(dir)
}
