// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"container/list"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/farm/blobstore"
)

const (
	// tombstoneFolder holds an empty blob for each of the last evicted results whose name could be assigned again.
	tombstoneFolder = "evicted/"
	maxTombstones   = 10_000
	// storeRetry is the interval between attempts to use an unreachable blob store.
	storeRetry = time.Second
)

// tombstones are the names of evicted results. History entries may still refer to them.
type tombstones struct {
	names map[file]bool
	order []file // oldest first
}

func (t *tombstones) has(f file) bool { return t.names[f] }

func (t *tombstones) add(f file) {
	if t.names == nil {
		t.names = map[file]bool{}
	}
	if !t.names[f] {
		t.names[f], t.order = true, append(t.order, f)
	}
}

// trim removes and returns the oldest names beyond maxTombstones, two at most, to bound one eviction's work.
func (t *tombstones) trim() (dropped []file) {
	for len(t.order) > maxTombstones && len(dropped) < 2 {
		delete(t.names, t.order[0])
		dropped, t.order = append(dropped, t.order[0]), t.order[1:]
	}
	return dropped
}

// loadIndex lists the store until that succeeds or ctx ends.
func (s *fileStore) loadIndex(ctx context.Context) {
	for failures := 0; ; failures++ {
		err := s.listAll(ctx)
		if err == nil {
			return
		}
		s.mu.Lock()
		s.indexErr = err
		s.notifyIndexed()
		s.mu.Unlock()
		if failures == 0 && ctx.Err() == nil {
			s.log.Warn("cannot list the stored comfyui files, retrying", "error", err)
		}
		if !backoff.Sleep(ctx, storeRetry) {
			return
		}
	}
}

// listAll indexes the kinds of files that are not indexed yet, concurrently.
func (s *fileStore) listAll(ctx context.Context) error {
	var g errgroup.Group
	for _, kind := range []string{kindInput, kindOutput, kindTemp} {
		g.Go(func() error { return s.listKind(ctx, kind) })
	}
	return g.Wait()
}

func (s *fileStore) listKind(ctx context.Context, kind string) error {
	s.mu.Lock()
	done := s.isIndexed[kind]
	s.mu.Unlock()
	if done {
		return nil
	}
	evicted, err := s.listOldestFirst(ctx, s.prefix+tombstoneFolder, kind)
	if err != nil {
		return err
	}
	stored, err := s.listOldestFirst(ctx, s.prefix, kind)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, found := range evicted {
		s.count(found.file)
		s.tombstones.add(found.file)
	}
	// Merge by age with the kinds that are indexed already. Files written since then have no version and stay last.
	at := s.order.Front()
	for _, found := range stored {
		for at != nil && !fileAt(at).version.IsZero() && !fileAt(at).version.After(found.version) {
			at = at.Next()
		}
		s.insert(found, func(v any) *list.Element {
			if at == nil {
				return s.order.PushBack(v)
			}
			return s.order.InsertBefore(v, at)
		})
	}
	s.isIndexed[kind] = true
	s.notifyIndexed()
	return nil
}

func fileAt(e *list.Element) *storedFile { return e.Value.(*storedFile) } //nolint:errcheck // the list holds no other type

func (s *fileStore) listOldestFirst(ctx context.Context, prefix, kind string) (all []*storedFile, err error) {
	err = s.blobs.List(ctx, prefix+kind+"/", func(info blobstore.Info) error {
		if f, ok := s.keys.load(strings.TrimPrefix(info.Key, prefix)); ok {
			all = append(all, &storedFile{file: f, size: info.Size, version: info.Modified})
		}
		return nil
	})
	slices.SortStableFunc(all, func(a, b *storedFile) int { return a.version.Compare(b.version) })
	return all, err
}

// notifyIndexed wakes the callers of awaitIndex. s.mu is held.
func (s *fileStore) notifyIndexed() {
	close(s.indexed)
	s.indexed = make(chan struct{})
}

// awaitIndex validates f and waits until its kind is indexed. It returns the error of a listing that fails meanwhile.
func (s *fileStore) awaitIndex(ctx context.Context, f file) error {
	if err := valid(f); err != nil {
		return err
	}
	var before error
	for first := true; ; first = false {
		s.mu.Lock()
		done, err, changed := s.isIndexed[f.Type], s.indexErr, s.indexed
		s.mu.Unlock()
		switch {
		case done:
			return nil
		case first:
			before = err
		case !errors.Is(err, before):
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// insert indexes a file at the position that place gives it. s.mu is held.
func (s *fileStore) insert(stored *storedFile, place func(any) *list.Element) {
	s.remove(stored.file)
	s.files[stored.file], stored.at = stored, place(stored)
	s.bytes += stored.size
	s.count(stored.file)
}

// remove deletes a file from the index. s.mu is held.
func (s *fileStore) remove(f file) {
	if stored := s.files[f]; stored != nil {
		s.order.Remove(stored.at)
		s.bytes -= stored.size
		delete(s.files, f)
	}
}

// chooseVictims returns the least recently used files that must go so that f fits with size bytes, and
// whether that is enough. A negative size means that f is indexed already.
// Pinned files count as used now, so that later calls do not visit them again.
func (s *fileStore) chooseVictims(f file, size int64) (victims []*storedFile, fits bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	excess := s.bytes - s.limit
	if size >= 0 {
		if excess += size; s.files[f] != nil {
			excess -= s.files[f].size
		}
	}
	seen := map[file]bool{f: true}
	for batchSize := 16; excess > 0; batchSize *= 2 {
		var batch, pinned []*storedFile
		for at := s.order.Front(); at != nil && len(batch) < batchSize; at = at.Next() {
			if stored := fileAt(at); !seen[stored.file] {
				seen[stored.file], batch = true, append(batch, stored)
			}
		}
		if len(batch) == 0 {
			break
		}
		for _, stored := range batch {
			if excess <= 0 {
				break
			}
			s.mu.Unlock() // the callback takes the queue's lock, under which has is called
			isPinned := s.isPinned(stored.file)
			s.mu.Lock()
			if isPinned {
				pinned = append(pinned, stored)
			} else {
				victims, excess = append(victims, stored), excess-stored.size
			}
		}
		for _, stored := range pinned {
			s.order.MoveToBack(stored.at)
		}
	}
	return victims, excess <= 0
}

func (s *fileStore) isPinned(f file) bool { return s.pinned != nil && s.pinned(f) }

// evict deletes files until the store is within its limit, except pinned files and the one just stored.
// It runs only after a write, because pins are unknown while a restarted queue is being recovered.
func (s *fileStore) evict(ctx context.Context, stored file) {
	s.evicting.Lock()
	defer s.evicting.Unlock()
	victims, _ := s.chooseVictims(stored, -1)
	for _, victim := range victims {
		if err := s.delete(ctx, victim); err != nil && ctx.Err() == nil {
			s.log.Warn("cannot evict a comfyui file", "file", nameOf(victim.file), "error", err)
			if errors.Is(err, blobstore.ErrUnreachable) {
				return
			}
		}
	}
}

// delete removes a file unless it was replaced or pinned meanwhile.
func (s *fileStore) delete(ctx context.Context, victim *storedFile) error {
	f := victim.file
	defer s.lockFile(f)()
	if s.isPinned(f) {
		return nil
	}
	s.mu.Lock()
	if s.files[f] != victim {
		s.mu.Unlock()
		return nil
	}
	s.remove(f) // from now on, prompts that name the file are refused
	before, n, _, isNumbered := numbered(f.Name)
	needsTombstone := f.Type != kindInput && (!isNumbered || n >= s.counters[counter(f, before)])
	if needsTombstone {
		s.tombstones.add(f)
	}
	dropped := s.tombstones.trim()
	s.mu.Unlock()
	var errs []error
	if needsTombstone {
		errs = append(errs, blobstore.PutBytes(ctx, s.blobs, s.prefix+tombstoneFolder+s.keys.key(f), nil))
	}
	for _, old := range dropped {
		errs = append(errs, s.blobs.Delete(ctx, s.prefix+tombstoneFolder+s.keys.key(old)))
		s.forgetKey(old)
	}
	err := s.blobs.Delete(ctx, s.key(f))
	if err == nil && !needsTombstone {
		s.keys.forget(f)
	}
	if err != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.insert(victim, s.order.PushBack)
	}
	return errors.Join(append(errs, err)...)
}

// forgetKey releases the key of a file whose tombstone was dropped, unless the name is in use again.
func (s *fileStore) forgetKey(f file) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.files[f] == nil && s.changing[f] == nil {
		s.keys.forget(f)
	}
}
