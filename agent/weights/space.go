// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/agent/disk"
	"github.com/distorch/distorch/internal/base/backoff"
)

// marginBytes covers a copy's file list and manifest, and the piece that is being written.
const marginBytes = 8 << 20

// trimInterval is how often KeepTrimmed reads the free disk space.
const trimInterval = 10 * time.Second

// The causes of a copy that does not fit. errors.Is finds them in the errors of MakeSpace and Copy.Fetch.
var (
	ErrLimit    = errors.New("the copies would exceed their limit")
	ErrDiskFull = errors.New("the copies would fill the disk")
)

// spaceError is ErrLimit or ErrDiskFull, with a message that has the numbers.
type spaceError struct {
	cause   error
	message string
}

func (e spaceError) Error() string { return e.message }
func (e spaceError) Unwrap() error { return e.cause }

// checkFit returns an error if more bytes do not fit after freed of the used bytes are deleted.
func (s *Shelf) checkFit(more, used, freed int64) error {
	if used-freed+more > s.Limit {
		return spaceError{ErrLimit, fmt.Sprintf("models.cache allows %d MB; raise it, or delete other copies", s.Limit/1e6)}
	}
	if s.Free == nil {
		return nil
	}
	free, err := s.Free(s.Dir)
	if err != nil {
		return nil // The free space is unknown.
	}
	if minFree := s.readMinFree(); minFree > 0 && free+freed-more < minFree {
		const format = "the disk has %d MB left, and copies leave %d MB free; free some space"
		return spaceError{ErrDiskFull, fmt.Sprintf(format, free/1e6, minFree/1e6)}
	}
	if more > disk.Spare(free+freed, used-freed) {
		return spaceError{ErrDiskFull, fmt.Sprintf("the disk has %d MB left; free some space", free/1e6)}
	}
	return nil
}

func (s *Shelf) readMinFree() int64 {
	if s.MinFree == nil {
		return 0
	}
	return s.MinFree(s.Dir)
}

// prepareDir creates Dir, or with MustExist checks that it exists.
func (s *Shelf) prepareDir() error {
	if !s.MustExist {
		return os.MkdirAll(s.Dir, 0o700)
	}
	if _, err := os.Stat(s.Dir); err != nil {
		return fmt.Errorf("the folder for copies is unavailable: %w; connect its drive, or choose another folder", err)
	}
	return nil
}

// KeepTrimmed calls trim every 10 s until ctx ends, and onEvicted after each eviction. It returns at once for a nil
// Shelf, and without MinFree.
func (s *Shelf) KeepTrimmed(ctx context.Context, isKept func(model string) bool, log *slog.Logger, onEvicted func()) {
	if s == nil || s.MinFree == nil {
		return
	}
	for hasFailed := false; backoff.Sleep(ctx, trimInterval); {
		evicted, err := s.trim(isKept)
		if err != nil && !hasFailed {
			log.Warn("cannot delete idle copies to free disk space; close the programs that use them", "error", err)
		}
		hasFailed = err != nil
		if evicted > 0 {
			log.Info("idle copies deleted to free disk space", "copies", evicted)
			onEvicted()
		}
	}
}

// trim evicts the least recently used copies until the rest is within Limit and leaves MinFree. It skips open copies
// and the models that isKept reports.
func (s *Shelf) trim(isKept func(model string) bool) (evicted int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	all, used := s.copies()
	excess := used - s.Limit
	// The free space is read once, because some file systems report deletions late.
	if free, err := s.Free(s.Dir); err == nil {
		excess = max(excess, s.MinFree(s.Dir)-free)
	}
	for _, c := range all {
		if excess <= 0 || s.open[c.dir] != nil || isKept(c.model) {
			continue
		}
		if removeErr := removeCopy(c.dir); removeErr != nil {
			err = errors.Join(err, removeErr)
			continue
		}
		excess -= c.bytes
		evicted++
	}
	return evicted, err
}

// UsedBytes returns the disk space of all copies.
func (s *Shelf) UsedBytes() int64 {
	_, used := s.copies()
	return used
}

// DeleteAll deletes every copy, and nothing else in Dir. No process may be using the copies.
func (s *Shelf) DeleteAll() (err error) {
	all, _ := s.copies()
	for _, c := range all {
		err = errors.Join(err, removeCopy(c.dir))
	}
	return err
}

// MakeSpace evicts the least recently used copies until the whole copy with a checksum id and a size
// in bytes fits. It evicts nothing if that is impossible without the models that isKept reports.
func (s *Shelf) MakeSpace(sums string, size int64, isKept func(model string) bool) (hasEvicted bool, err error) {
	if err := s.prepareDir(); err != nil {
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
