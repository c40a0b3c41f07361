// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// parallelReads is the number of records that are read at a time.
const parallelReads = 16

// retention is whether an output may be evicted. Record.AwaitsDownload is its durable form.
type retention uint8

const (
	retentionUnknown retention = iota // its record has not been read
	retentionUntilDownload
	retentionNone
)

// downloadState is the state of TrackDownloads. Store.mu guards it.
type downloadState struct {
	unsaved   map[file]bool   // outputs whose record may be out of date
	abandoned map[string]bool // hashed ids of the prompts of AbandonResults whose files have not been updated
	wake      chan struct{}   // holds a token when unsaved has grown or full was set
	full      error           // see CheckSpace
}

// isRetained reports whether a file must stay until it has been downloaded. s.mu is held.
func (s *Store) isRetained(stored *storedFile) bool {
	return !s.evictsAny && stored.Type == Output && stored.retention != retentionNone
}

// loadRetentions reads the unknown retentions of files. That of an unreadable record stays unknown. It locks no
// file, because its caller may have locked one. s.mu is held, and is released meanwhile.
func (s *Store) loadRetentions(ctx context.Context, files []*storedFile) {
	var unknown []*storedFile
	for _, stored := range files {
		if s.isRetained(stored) && stored.retention == retentionUnknown {
			unknown = append(unknown, stored)
		}
	}
	s.mu.Unlock()
	defer s.mu.Lock()
	var g errgroup.Group
	g.SetLimit(parallelReads)
	for _, stored := range unknown {
		g.Go(func() error {
			blob, err := blobstore.GetBytes(ctx, s.blobs, s.recordKey(stored.file))
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
			found, awaitedBy := retentionNone, []string(nil)
			if record, err := decodeRecord(blob); err == nil && record.AwaitsDownload {
				found, awaitedBy = retentionUntilDownload, record.AwaitedBy
			}
			s.mu.Lock()
			defer s.mu.Unlock()
			if stored.retention == retentionUnknown {
				stored.retention, stored.awaitedBy = found, awaitedBy
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		s.log.Debug("cannot read whether a comfyui result was downloaded; keeping it", "error", err)
	}
}

// NoteSent records that a client has been sent the bytes of f from start to before end. An output may be evicted
// once such ranges cover it from its beginning, so a download may be resumed.
func (s *Store) NoteSent(f file, start, end int64) {
	isComplete := false
	s.update(f, func(stored *storedFile) {
		if start <= stored.sent {
			stored.sent = max(stored.sent, end)
			isComplete = stored.sent >= stored.size
		}
	})
	if isComplete {
		s.AllowEviction(f)
	}
}

// AllowEviction lets an output be evicted as if it had been downloaded. TrackDownloads makes that durable.
func (s *Store) AllowEviction(f file) {
	s.update(f, func(stored *storedFile) {
		if f.Type == Output && stored.retention != retentionNone {
			stored.retention, stored.awaitedBy, s.downloads.unsaved[f] = retentionNone, nil, true
			s.wakeTracker()
		}
	})
}

// Retain durably keeps an output until its next download, because a further prompt has it as a result. isNew is
// false if it may have been kept for that prompt already.
func (s *Store) Retain(ctx context.Context, f file, promptID string) (isNew bool, err error) {
	if f.Type != Output {
		return false, nil
	}
	prompt := s.cancelAbandonment(promptID)
	s.mu.Lock()
	if stored := s.files[f]; stored != nil {
		s.loadRetentions(ctx, []*storedFile{stored})
	}
	s.mu.Unlock()
	s.update(f, func(stored *storedFile) {
		switch count := len(stored.awaitedBy); {
		case slices.Contains(stored.awaitedBy, prompt):
		case stored.retention == retentionNone || count > 0 && count < maxAwaitingPrompts:
			stored.awaitedBy, isNew = append(slices.Clone(stored.awaitedBy), prompt), true
		default:
			stored.awaitedBy = nil
		}
		stored.retention, stored.sent = retentionUntilDownload, 0
	})
	return isNew, s.saveRetention(ctx, f)
}

// saveRetention writes the record of f if its retention has changed.
func (s *Store) saveRetention(ctx context.Context, f file) error {
	defer s.lockFile(f)()
	known, _ := s.entry(f)
	if known.retention == retentionUnknown { // it was evicted or replaced
		return nil
	}
	record, err := s.readRecord(ctx, f)
	isAwaited := known.retention == retentionUntilDownload
	if err != nil || record.AwaitsDownload == isAwaited && slices.Equal(record.AwaitedBy, known.awaitedBy) {
		return err
	}
	changed := *record
	changed.AwaitsDownload, changed.AwaitedBy = isAwaited, known.awaitedBy
	if err := blobstore.PutBytes(ctx, s.blobs, s.recordKey(f), changed.encode()); err != nil {
		return err
	}
	s.cacheRecord(f, &changed)
	return nil
}

// CheckSpace returns an error that matches blobstore.ErrFull while the store exceeds its limit because results have
// not been downloaded. No prompt should start meanwhile. It never waits for the store.
func (s *Store) CheckSpace() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.downloads.full
}

// setOverLimit records the outcome of a round of eviction for CheckSpace. s.evicting is held.
func (s *Store) setOverLimit(isOver bool) {
	var full error
	if isOver {
		if advice := s.describeRetained(); advice != "" {
			full = fmt.Errorf("%w: comfy.storage is %d bytes, and %s", blobstore.ErrFull, s.limit, advice)
		}
	}
	s.mu.Lock()
	hasChanged := (full == nil) != (s.downloads.full == nil)
	s.downloads.full = full
	s.mu.Unlock()
	switch {
	case !hasChanged:
	case full != nil:
		s.log.Warn("holding the comfyui queue", "error", full)
		s.wakeTracker()
	case s.onSpace != nil:
		s.onSpace()
	}
}

// describeRetained returns how much space the results take that await their download, and how to free it.
// It returns "" if there is none.
func (s *Store) describeRetained() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var count, size int64
	for _, stored := range s.files {
		if s.isRetained(stored) && stored.retention == retentionUntilDownload {
			count, size = count+1, size+stored.size
		}
	}
	if count == 0 {
		return ""
	}
	return fmt.Sprintf("results that no client has downloaded take %d bytes (files: %d); download them, add space, or set comfy.evict to any", size, count)
}

// explainFull adds the results that await their download to the error of a full store.
func (s *Store) explainFull(err error) error {
	if advice := s.describeRetained(); advice != "" {
		return fmt.Errorf("%w; %s", err, advice)
	}
	return err
}

func (s *Store) wakeTracker() {
	select {
	case s.downloads.wake <- struct{}{}:
	default:
	}
}

// TrackDownloads records downloads durably, and evicts files while CheckSpace fails, until ctx ends. A download
// that it has not recorded only keeps its file longer.
func (s *Store) TrackDownloads(ctx context.Context) {
	for {
		var retry <-chan time.Time
		isApplied := s.applyAbandonments(ctx)
		if isSaved := s.saveDownloads(ctx); !isApplied || !isSaved || s.CheckSpace() != nil { // pins end without notice
			retry = time.After(RetryInterval)
		}
		select {
		case <-s.downloads.wake:
		case <-retry:
		case <-ctx.Done():
			return
		}
		if s.CheckSpace() != nil {
			s.evict(ctx, file{})
		}
	}
}

// saveDownloads writes the records that are out of date. It reports false if the blob store is unreachable, and
// then keeps them for the next call.
func (s *Store) saveDownloads(ctx context.Context) bool {
	s.mu.Lock()
	unsaved := s.downloads.unsaved
	s.downloads.unsaved = map[file]bool{}
	s.mu.Unlock()
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelReads)
	for f := range unsaved {
		g.Go(func() error {
			err := s.saveRetention(gctx, f)
			if errors.Is(err, blobstore.ErrUnreachable) || gctx.Err() != nil {
				s.mu.Lock()
				defer s.mu.Unlock()
				s.downloads.unsaved[f] = true
				return err
			}
			if err != nil {
				s.log.Warn("cannot record the download of a comfyui result", "file", PathOf(f), "error", err)
			}
			return nil
		})
	}
	return g.Wait() == nil
}
