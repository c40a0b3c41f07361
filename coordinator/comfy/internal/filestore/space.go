// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"context"
	"errors"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const (
	// maxFutileEvictions is how often one write evicts files while the store accepts no file. Deleting may free
	// nothing: a bucket can keep old versions, a disk can have snapshots, and other data can exceed a quota.
	maxFutileEvictions = 2
	// evictionPause is how long a full store then evicts nothing, unless a file is stored.
	evictionPause = 10 * time.Minute
)

// evictionState shows whether evictions help against a full store. Store.mu guards it.
type evictionState struct {
	writes      uint64 // of files
	pausedUntil time.Time
}

// RetryWhenFull calls write, and evicts files and calls it again while the store is full below its limit.
// write returns the size of its blob in bytes. The result wraps write's last error.
func (s *Store) RetryWhenFull(ctx context.Context, write func() (int64, error)) error {
	var seenWrites uint64
	for futile := 0; ; futile++ {
		size, err := write()
		if !errors.Is(err, blobstore.ErrFull) || errors.Is(err, errPinnedFiles) {
			return err
		}
		s.mu.Lock()
		if s.eviction.writes != seenWrites { // another write has taken the freed space
			futile, seenWrites = 0, s.eviction.writes
		}
		if futile == maxFutileEvictions {
			s.eviction.pausedUntil = time.Now().Add(evictionPause)
			s.log.Warn("the blob store stays full although files were evicted; pausing eviction", "pause", evictionPause, "error", err)
		}
		isPaused := time.Now().Before(s.eviction.pausedUntil)
		s.mu.Unlock()
		if isPaused || !s.freeSpace(ctx, blobstore.MissingBytes(err, size)) {
			return s.explainFull(err)
		}
	}
}

// resumeEviction records that the store has accepted a new file.
func (s *Store) resumeEviction() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.eviction = evictionState{writes: s.eviction.writes + 1}
}

// freeSpace evicts files of at least size bytes, and reports whether there were enough. Uploads go only if
// the results do not suffice. If all files do not, none is evicted.
func (s *Store) freeSpace(ctx context.Context, size int64) bool {
	s.evicting.Lock()
	defer s.evicting.Unlock()
	size = max(size, 1)
	victims, isEnough := s.chooseVictims(ctx, size, func(f file) bool { return f.Type != Input })
	if !isEnough {
		victims, isEnough = s.chooseVictims(ctx, size, func(file) bool { return true })
	}
	if !isEnough {
		s.log.Warn("the blob store is full, and evicting all unused comfyui files would not free enough", "missing_bytes", size)
		return false
	}
	s.log.Info("evicted comfyui files because the blob store is full", "files", s.deleteAll(ctx, victims))
	return true
}
