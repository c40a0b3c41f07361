// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// replacedGrace is how long a replacedFile is kept without a pin. A prompt pins its files just after it has bound them.
const replacedGrace = time.Minute

// Hold keeps a file from being evicted until the returned function is called.
func (s *Store) Hold(f file) (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held[f]++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.held[f]--; s.held[f] == 0 {
			delete(s.held, f)
		}
	}
}

// isPinned reports whether a prompt needs f. s.mu is not held, because the callback takes the queue's
// lock, under which Has is called.
func (s *Store) isPinned(f file) bool {
	s.mu.Lock()
	isHeld := s.held[f] > 0
	s.mu.Unlock()
	return isHeld || s.pinned != nil && s.pinned(f)
}

// excess returns the bytes by which the store would exceed its limit if f had the given size.
func (s *Store) excess(f file, size int64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stored := s.files[f]; stored != nil {
		size -= stored.size
	}
	return s.bytes + size - s.limit
}

// chooseVictims returns the least recently used candidates that together have the given size in bytes, and
// whether there are enough. Pinned and retained files count as used now, so that later calls do not visit them again.
func (s *Store) chooseVictims(ctx context.Context, size int64, isCandidate func(file) bool) (victims []*storedFile, isEnough bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	seen := map[file]bool{}
	for batchSize := 16; size > 0; batchSize *= 2 {
		var batch, pinned []*storedFile
		for at := s.order.Front(); at != nil && len(batch) < batchSize; at = at.Next() {
			if stored := fileAt(at); !seen[stored.file] && isCandidate(stored.file) {
				seen[stored.file], batch = true, append(batch, stored)
			}
		}
		if len(batch) == 0 {
			break
		}
		s.loadRetentions(ctx, batch)
		for _, stored := range batch {
			if size <= 0 {
				break
			}
			if s.isRetained(stored) {
				pinned = append(pinned, stored)
				continue
			}
			s.mu.Unlock()
			isPinned := s.isPinned(stored.file)
			s.mu.Lock()
			if isPinned {
				pinned = append(pinned, stored)
			} else {
				victims, size = append(victims, stored), size-stored.size
			}
		}
		for _, stored := range pinned {
			s.order.MoveToBack(stored.at)
		}
	}
	return victims, size <= 0
}

// evict deletes files until the store is within its limit, except pinned and retained files and the one just stored.
// It first runs after a write, because pins are unknown while a restarted queue is being recovered.
func (s *Store) evict(ctx context.Context, stored file) {
	s.evicting.Lock()
	defer s.evicting.Unlock()
	s.deleteAll(ctx, s.expiredReplacements())
	victims, isEnough := s.chooseVictims(ctx, s.excess(file{}, 0), func(f file) bool { return f != stored })
	s.deleteAll(ctx, victims)
	s.setOverLimit(!isEnough)
}

// expiredReplacements returns the replaced files that are older than replacedGrace. It searches at most once
// in that time. s.evicting is held.
func (s *Store) expiredReplacements() (expired []*storedFile) {
	if time.Since(s.lastSweep) < replacedGrace {
		return nil
	}
	s.lastSweep = time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	for f, stored := range s.files {
		if f.Type == comfy.ReplacedType && time.Since(stored.modified) >= replacedGrace {
			expired = append(expired, stored)
		}
	}
	return expired
}

// deleteAll evicts the victims that were neither replaced nor pinned meanwhile, and returns their number.
func (s *Store) deleteAll(ctx context.Context, victims []*storedFile) (deleted int) {
	for _, victim := range victims {
		isDeleted, err := s.delete(ctx, victim)
		if isDeleted {
			deleted++
			err = errors.Join(err, s.trimTombstones(ctx))
		}
		if err != nil && ctx.Err() == nil {
			s.log.Warn("cannot evict a comfyui file", "file", PathOf(victim.file), "error", err)
			if errors.Is(err, blobstore.ErrUnreachable) {
				break
			}
		}
	}
	return deleted
}

func (s *Store) delete(ctx context.Context, victim *storedFile) (isDeleted bool, err error) {
	f := victim.file
	defer s.lockFile(f)()
	s.mu.Lock()
	isEvictable := s.files[f] == victim && !s.isRetained(victim)
	s.mu.Unlock()
	if !isEvictable || s.isPinned(f) {
		return false, nil
	}
	return s.evictLocked(ctx, f, false)
}

// evictLocked deletes an indexed file, and records its name unless a higher number of its series does that.
// With isMissing, the blob is gone already. f is locked.
func (s *Store) evictLocked(ctx context.Context, f file, isMissing bool) (isDeleted bool, err error) {
	s.mu.Lock()
	victim := s.files[f]
	s.remove(f) // from now on, prompts that name the file are refused
	before, n, _, isNumbered := splitNumber(f.Name)
	needsTombstone := f.Type != comfy.ReplacedType && (f.Type == Input || !isNumbered || n >= s.series[seriesKey(f, before)].stored)
	if needsTombstone {
		s.tombstones.add(f)
	}
	s.mu.Unlock()
	if needsTombstone {
		err = blobstore.PutBytes(ctx, s.blobs, s.tombstoneKey(f), nil)
	}
	if !isMissing {
		if deleteErr := s.blobs.Delete(ctx, s.key(f)); deleteErr != nil {
			s.add(victim)
			return false, errors.Join(err, deleteErr)
		}
	}
	if errors.Is(err, blobstore.ErrFull) { // now there is space
		err = blobstore.PutBytes(ctx, s.blobs, s.tombstoneKey(f), nil)
	}
	// The record of an upload lets the same content get its name back. Any record stands in for a tombstone.
	if err == nil && (f.Type == Output || f.Type == Temp) {
		err = s.blobs.Delete(ctx, s.recordKey(f))
	}
	if !needsTombstone {
		s.keys.forget(f)
	}
	return true, err
}

// trimTombstones forgets the oldest names beyond maxTombstones, two at most, to bound one eviction's work.
func (s *Store) trimTombstones(ctx context.Context) (err error) {
	s.mu.Lock()
	dropped := s.tombstones.trim()
	s.mu.Unlock()
	for _, f := range dropped {
		unlock := s.lockFile(f)
		err = errors.Join(err, s.blobs.Delete(ctx, s.tombstoneKey(f)))
		if _, isStored := s.entry(f); !isStored {
			err = errors.Join(err, s.blobs.Delete(ctx, s.recordKey(f)))
			s.keys.forget(f)
		}
		unlock()
	}
	return err
}
