// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// maxTombstones bounds the names of evicted files that are remembered. A numbered series needs one.
	maxTombstones = 100_000
	// RetryInterval is the interval between attempts to use an unreachable blob store.
	RetryInterval = time.Second
)

// tombstones are the names of evicted and lost files. History entries may still refer to them.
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

// trim removes and returns the oldest names beyond maxTombstones, two at most.
func (t *tombstones) trim() (dropped []file) {
	for len(t.order) > maxTombstones && len(dropped) < 2 {
		delete(t.names, t.order[0])
		dropped, t.order = append(dropped, t.order[0]), t.order[1:]
	}
	return dropped
}

// series is the state of the results that differ only in ComfyUI's counter.
type series struct {
	claimed int // the highest number that was reserved
	stored  int // the highest number that has a blob or a tombstone
}

// count records the number of a result in its series, so that Claim assigns only higher numbers. s.mu is held.
func (s *Store) count(f file, isStored bool) {
	before, n, _, ok := splitNumber(f.Name)
	if !ok || f.Type == Input {
		return
	}
	one := s.series[seriesKey(f, before)]
	if one.claimed = max(one.claimed, n); isStored {
		one.stored = max(one.stored, n)
	}
	s.series[seriesKey(f, before)] = one
}

// wasUsed reports whether the name has or had content. s.mu is held.
func (s *Store) wasUsed(f file) bool {
	before, n, _, isNumbered := splitNumber(f.Name)
	one, isKnown := s.series[seriesKey(f, before)]
	return s.files[f] != nil || s.tombstones.has(f) || isNumbered && isKnown && n <= one.stored
}

// IsIssued reports whether the farm may have given the name out, so that a worker's file of that name must not
// stand in for it. That holds for a whole series, because a restored backup does not know its later numbers.
// A store that was rebuilt from a backup lacks later series too, so there it holds for every numbered result.
// It never waits for the store.
func (s *Store) IsIssued(f file) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	before, _, _, isNumbered := splitNumber(f.Name)
	_, isKnown := s.series[seriesKey(f, before)]
	mayBeForgotten := f.Type != Input && s.tombstones.has(file{Type: Output, Name: blobcheck.RestoredName})
	return s.wasUsed(f) || isNumbered && (isKnown || mayBeForgotten) || !s.isIndexed[f.Type]
}

// CheckIssued is IsIssued, but also finds a result whose blob vanished from a bucket before this process started.
func (s *Store) CheckIssued(ctx context.Context, f file) (bool, error) {
	if isIssued := s.IsIssued(f); isIssued || s.listsRecords(f.Type) {
		return isIssued, nil
	}
	_, err := blobstore.GetBytes(ctx, s.blobs, s.recordKey(f))
	if errors.Is(err, blobstore.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// listsRecords reports whether the index knows the records of a kind that have no blob. For the results in a
// bucket that would double the time of a start, and a conditional write of the record protects their names.
func (s *Store) listsRecords(kind string) bool { return kind == Input || !s.blobs.IsShared() }

// FilesBelow returns the input files at or below a subfolder, sorted.
func (s *Store) FilesBelow(folder string) (files []file) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.folders[folder] == 0 {
		return nil
	}
	for f := range s.files {
		if f.Type == Input && (f.Subfolder == folder || strings.HasPrefix(f.Subfolder, folder+"/")) {
			files = append(files, f)
		}
	}
	slices.SortFunc(files, func(a, b file) int { return cmp.Or(cmp.Compare(a.Subfolder, b.Subfolder), cmp.Compare(a.Name, b.Name)) })
	return files
}

// ListShared returns the names of the files of a kind that have no subfolder and no owner, the newest first.
// It reads the records that are not in memory yet.
func (s *Store) ListShared(ctx context.Context, kind string) ([]string, error) {
	if err := s.AwaitIndex(ctx, file{Type: kind, Name: "any"}); err != nil {
		return nil, err
	}
	var found []storedFile
	s.mu.Lock()
	for f, stored := range s.files {
		if f.Type == kind && f.Subfolder == "" {
			found = append(found, *stored)
		}
	}
	s.mu.Unlock()
	slices.SortFunc(found, func(a, b storedFile) int {
		return cmp.Or(cmp.Compare(b.serial, a.serial), b.modified.Compare(a.modified), cmp.Compare(b.Name, a.Name))
	})
	names := make([]string, len(found))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelReads)
	for i := range found {
		g.Go(func() error {
			f := found[i].file
			defer s.lockFile(f)()
			record, err := s.readRecord(ctx, f)
			if err == nil && record.Owner == "" {
				names[i] = f.Name
			}
			if blobstore.IsOutage(ctx, err) {
				return err
			}
			return nil
		})
	}
	err := g.Wait()
	return slices.DeleteFunc(names, func(name string) bool { return name == "" }), err
}

// countInFolders adds delta to the folders of an input file. s.mu is held.
func (s *Store) countInFolders(f file, delta int) {
	for folder := f.Subfolder; f.Type == Input && folder != "" && folder != "."; folder = path.Dir(folder) {
		if s.folders[folder] += delta; s.folders[folder] == 0 {
			delete(s.folders, folder)
		}
	}
}

// LoadIndex lists the store until that succeeds or ctx ends.
func (s *Store) LoadIndex(ctx context.Context) {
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
		if !backoff.Sleep(ctx, RetryInterval) {
			return
		}
	}
}

// listAll indexes the kinds of files that are not indexed yet, concurrently.
func (s *Store) listAll(ctx context.Context) error {
	var g errgroup.Group
	for _, kind := range []string{Input, Output, Temp} {
		g.Go(func() error { return s.listKind(ctx, kind) })
	}
	return g.Wait()
}

func (s *Store) listKind(ctx context.Context, kind string) error {
	s.mu.Lock()
	done := s.isIndexed[kind]
	s.mu.Unlock()
	if done {
		return nil
	}
	stored, retired, err := s.listBlobs(ctx, kind)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// Merge by age with the kinds that are indexed already. Files written since then have no time and stay last.
	at := s.order.Front()
	for _, found := range stored {
		for at != nil && !fileAt(at).modified.IsZero() && !fileAt(at).modified.After(found.modified) {
			at = at.Next()
		}
		s.insert(found, func(v any) *list.Element {
			if at == nil {
				return s.order.PushBack(v)
			}
			return s.order.InsertBefore(v, at)
		})
	}
	for _, found := range retired {
		if s.files[found.file] == nil {
			s.count(found.file, true)
			s.tombstones.add(found.file)
		}
	}
	s.isIndexed[kind] = true
	s.notifyIndexed()
	return nil
}

func fileAt(e *list.Element) *storedFile { return e.Value.(*storedFile) } //nolint:errcheck // the list holds no other type

// listBlobs returns the files of a kind, and its tombstones and records, each oldest first.
// Replaced files count as inputs.
func (s *Store) listBlobs(ctx context.Context, kind string) (stored, retired []*storedFile, err error) {
	list := func(to *[]*storedFile, folder, kind string) error {
		return blobstore.ListReadable(ctx, s.blobs, s.prefix+folder+kind+"/", func(info blobstore.Info) error {
			key := strings.TrimPrefix(info.Key, s.prefix+folder)
			f, ok := replacedFile(path.Base(key)), true
			if kind != comfy.ReplacedType {
				f, ok = s.keys.load(key)
			}
			if ok {
				*to = append(*to, &storedFile{file: f, size: info.Size, modified: info.Modified})
			}
			return nil
		}, func(err error) { s.log.Warn("cannot list a folder of comfyui files; serving the others", "error", err) })
	}
	err = list(&retired, tombstoneFolder, kind)
	if err == nil && s.listsRecords(kind) {
		err = list(&retired, recordFolder, kind)
	}
	if err == nil && kind == Input {
		err = list(&stored, "", comfy.ReplacedType)
	}
	if err == nil {
		err = list(&stored, "", kind)
	}
	for _, all := range [][]*storedFile{stored, retired} {
		slices.SortStableFunc(all, func(a, b *storedFile) int { return a.modified.Compare(b.modified) })
	}
	return stored, retired, err
}

// notifyIndexed wakes the callers of AwaitIndex. s.mu is held.
func (s *Store) notifyIndexed() {
	close(s.indexed)
	s.indexed = make(chan struct{})
}

// AwaitIndex validates f and waits until its kind is indexed. It returns the error of a listing that fails meanwhile.
func (s *Store) AwaitIndex(ctx context.Context, f file) error {
	if err := f.Check(); err != nil {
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
func (s *Store) insert(stored *storedFile, place func(any) *list.Element) {
	s.remove(stored.file)
	s.files[stored.file], stored.at = stored, place(stored)
	s.bytes += stored.size
	s.count(stored.file, true)
	s.countInFolders(stored.file, 1)
}

// remove deletes a file from the index. s.mu is held.
func (s *Store) remove(f file) {
	if stored := s.files[f]; stored != nil {
		s.order.Remove(stored.at)
		s.bytes -= stored.size
		delete(s.files, f)
		s.countInFolders(f, -1)
	}
}
