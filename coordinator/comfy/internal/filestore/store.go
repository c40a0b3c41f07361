// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package filestore stores the uploads and results of the ComfyUI API in a blob store. It assigns their names,
// verifies their content and evicts the least recently used files, except results that await their download.
//
// Package pool imports it. It knows nothing of workers, and must not import pool.
package filestore

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

const (
	// recordFolder holds a Record for each file, under the file's own key. An evicted upload keeps its record.
	recordFolder = blobstore.RecordFolder
	// tombstoneFolder holds an empty blob for each evicted file whose name could otherwise be assigned again.
	tombstoneFolder = blobstore.TombstoneFolder
)

// Config configures a Store.
type Config struct {
	// Blobs holds the files. If it is nil, they are stored in the folder Dir.
	Blobs blobstore.Store
	Dir   string
	Limit int64 // for all files, in bytes
	// Pinned reports whether a file must not be evicted. It may call Has, and may be nil.
	Pinned func(comfy.FileRef) bool
	// EvictsAny allows the eviction of outputs that have not been downloaded.
	EvictsAny bool
	// OnSpace is called when CheckSpace succeeds again. It may be nil.
	OnSpace func()
	Log     *slog.Logger // may be nil
}

// Store stores uploads and results in a blob store under ComfyUI's own names, verifies them when they
// are read, assigns unique names to new files, and evicts the least recently used files.
//
// Its index is in memory and comes from listings (see index.go). A file's record is read on first use,
// so a start needs no request per file.
type Store struct {
	blobs  blobstore.Store
	prefix string // of all keys
	limit  int64  // in bytes
	pinned func(file) bool
	log    *slog.Logger
	keys   keyTable

	evictsAny bool
	onSpace   func() // may be nil
	serials   atomic.Uint64

	evicting  sync.Mutex // held for one round of eviction; taken before lockFile and mu
	lastSweep time.Time  // of replaced files; guarded by evicting

	mu         sync.Mutex
	files      map[file]*storedFile
	order      list.List              // of *storedFile, least recently used first
	bytes      int64                  // of all files
	folders    map[string]int         // number of input files at or below each subfolder
	taken      map[file]bool          // names reserved for files that are not stored yet
	held       map[file]int           // results of running prompts, which are not evicted
	changing   map[file]chan struct{} // files that lockFile has locked; closed afterwards
	series     map[string]series      // by kind, folder and prefix
	tombstones tombstones
	eviction   evictionState
	downloads  downloadState
	isIndexed  map[string]bool // by kind
	indexErr   error           // of the last listing, while the index is incomplete
	indexed    chan struct{}   // closed and replaced when isIndexed or indexErr changes
}

// storedFile is an entry of the index. Store.mu guards it.
type storedFile struct {
	file
	size     int64
	at       *list.Element
	modified time.Time // from the listing; zero for a file that this process wrote
	serial   uint64    // orders the files that this process wrote, from 1
	record   *Record   // nil until it is read
	// isBound is true once a prompt has bound the content, which must then survive an overwrite.
	isBound bool
	// isDamaged is true once a read has failed midway, so that later requests fail before they start.
	isDamaged bool
	retention retention
	awaitedBy []string // see Record.AwaitedBy; it is replaced, never modified
	sent      int64    // bytes from its start that clients have been sent
}

// New opens the files in cfg.Blobs, or else in cfg.Dir. It indexes a folder at once.
// A shared store is indexed by LoadIndex, because listing 100,000 objects takes many seconds.
func New(ctx context.Context, cfg Config) (s *Store, err error) {
	s = &Store{
		blobs: cfg.Blobs, prefix: blobstore.FilesPrefix, limit: cfg.Limit, pinned: cfg.Pinned, log: cfg.Log,
		files: map[file]*storedFile{}, folders: map[string]int{}, taken: map[file]bool{}, held: map[file]int{},
		changing: map[file]chan struct{}{}, series: map[string]series{}, isIndexed: map[string]bool{}, indexed: make(chan struct{}),
		evictsAny: cfg.EvictsAny, onSpace: cfg.OnSpace, downloads: downloadState{unsaved: map[file]bool{}, wake: make(chan struct{}, 1)},
	}
	if s.log == nil {
		s.log = slog.New(slog.DiscardHandler)
	}
	if s.blobs == nil {
		s.prefix = ""
		s.blobs, err = blobstore.OpenFolder(cfg.Dir)
	} else if cfg.Dir != "" {
		err = os.MkdirAll(cfg.Dir, 0o700) // for temporary files
	}
	if err == nil && !s.blobs.IsShared() {
		err = s.listAll(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("open ComfyUI's files: %w", err)
	}
	return s, nil
}

// String names the blob store, for messages.
func (s *Store) String() string { return s.blobs.String() }

func (s *Store) key(f file) string          { return s.prefix + s.keys.key(f) }
func (s *Store) recordKey(f file) string    { return s.prefix + recordFolder + s.keys.key(f) }
func (s *Store) tombstoneKey(f file) string { return s.prefix + tombstoneFolder + s.keys.key(f) }

// replacedFile names the copy that keeps the content of an overwritten upload for the prompts that bound it.
func replacedFile(digest string) file { return file{Type: comfy.ReplacedType, Name: digest} }

// lockFile gives exclusive access to the blob and the record of f, so that they and the index agree.
// Its holder must not evict.
func (s *Store) lockFile(f file) (unlock func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for other := s.changing[f]; other != nil; other = s.changing[f] {
		s.mu.Unlock()
		<-other
		s.mu.Lock()
	}
	done := make(chan struct{})
	s.changing[f] = done
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.changing, f)
		close(done)
	}
}

// Has reports whether a file is stored, and marks it as used. While its kind is not indexed yet, Has
// reports true, so that no valid prompt is refused after a restart. It never waits for the store.
func (s *Store) Has(f file) bool {
	if f.Check() != nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	stored := s.files[f]
	if stored != nil {
		s.order.MoveToBack(stored.at)
	}
	return stored != nil || !s.isIndexed[f.Type]
}

// entry returns a copy of the index entry of f, and reports whether there is one.
func (s *Store) entry(f file) (storedFile, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stored := s.files[f]; stored != nil {
		return *stored, true
	}
	return storedFile{}, false
}

// CachedRecord returns the record of f if it is in memory, as it is after Put, and otherwise nil.
func (s *Store) CachedRecord(f file) *Record {
	known, _ := s.entry(f)
	return known.record
}

// update changes the index entry of f, if there is one.
func (s *Store) update(f file, change func(*storedFile)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if stored := s.files[f]; stored != nil {
		change(stored)
	}
}

// readRecord returns the record of f. A file without one gets a record without a digest. f is locked.
func (s *Store) readRecord(ctx context.Context, f file) (*Record, error) {
	if known, _ := s.entry(f); known.record != nil {
		return known.record, nil
	}
	record := &Record{}
	blob, err := blobstore.GetBytes(ctx, s.blobs, s.recordKey(f))
	if err == nil {
		if record, err = decodeRecord(blob); err != nil {
			return nil, fmt.Errorf("the record of the stored file %s is %w", PathOf(f), err)
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	if previous := record.Previous; previous != nil { // an overwrite was cut short
		found, err := s.hashBlob(ctx, f)
		if err != nil {
			return nil, err
		}
		if record.Previous = nil; found.Digest == previous.Digest {
			record = previous
		}
	}
	s.cacheRecord(f, record)
	return record, nil
}

func (s *Store) cacheRecord(f file, record *Record) {
	s.update(f, func(stored *storedFile) {
		if stored.record = record; record.Digest != "" {
			s.bytes += record.Size - stored.size
			stored.size = record.Size
		}
	})
}

// ensureRecord returns the record of f like readRecord. If a stored file has no record, it hashes the file and
// writes one. f is locked.
func (s *Store) ensureRecord(ctx context.Context, f file) (*Record, error) {
	record, err := s.readRecord(ctx, f)
	if _, isStored := s.entry(f); err != nil || record.Digest != "" || !isStored {
		return record, err
	}
	if record, err = s.hashBlob(ctx, f); err != nil {
		return nil, err
	}
	if err := blobstore.PutBytes(ctx, s.blobs, s.recordKey(f), record.encode()); err != nil {
		s.log.Warn("cannot store the digest of a comfyui file", "file", PathOf(f), "error", err)
	}
	s.cacheRecord(f, record)
	return record, nil
}

func (s *Store) hashBlob(ctx context.Context, f file) (*Record, error) {
	blob, err := s.openBlob(ctx, f)
	if err != nil {
		return nil, err
	}
	defer blob.Close()
	return RecordOf(blob)
}

// openBlob opens the blob of f unverified. If another program has removed it, the name is retired. f is locked.
func (s *Store) openBlob(ctx context.Context, f file) (io.ReadSeekCloser, error) {
	blob, err := s.blobs.Get(ctx, s.key(f))
	if !errors.Is(err, fs.ErrNotExist) {
		return blob, err
	}
	if _, isStored := s.entry(f); isStored {
		s.log.Warn("a stored comfyui file is missing", "file", PathOf(f))
		if _, err := s.evictLocked(ctx, f, true); err != nil {
			s.log.Warn("cannot record a missing comfyui file", "file", PathOf(f), "error", err)
		}
	}
	return nil, err
}

// openVerified opens the blob of f, which has the given record. f is locked.
func (s *Store) openVerified(ctx context.Context, f file, record *Record) (io.ReadSeekCloser, error) {
	if known, _ := s.entry(f); known.isDamaged {
		return nil, fmt.Errorf("the stored file %s is %w", PathOf(f), ErrDamaged)
	}
	blob, err := s.openBlob(ctx, f)
	if err != nil || record.Digest == "" {
		return blob, err
	}
	r, err := verify(blob, PathOf(f), record)
	if err != nil {
		return nil, err
	}
	r.onDamaged = func() {
		s.log.Warn("a stored comfyui file is damaged", "file", PathOf(f))
		s.update(f, func(stored *storedFile) { stored.isDamaged = stored.isDamaged || stored.record == record })
	}
	return r, nil
}

// Open opens a file and marks it as used. It returns fs.ErrNotExist if the file is not stored. It or the
// reader returns ErrDamaged instead of wrong bytes.
func (s *Store) Open(ctx context.Context, f file) (io.ReadSeekCloser, error) {
	r, _, err := s.OpenWithRecord(ctx, f)
	return r, err
}

// OpenWithRecord is like Open, and also returns the file's record.
func (s *Store) OpenWithRecord(ctx context.Context, f file) (r io.ReadSeekCloser, record *Record, err error) {
	if err := f.Check(); err != nil {
		return nil, nil, err
	}
	if !s.Has(f) {
		return nil, nil, fs.ErrNotExist
	}
	_, isIndexed := s.entry(f)
	unlock := s.lockFile(f)
	if record, err = s.readRecord(ctx, f); err == nil {
		r, err = s.openVerified(ctx, f, record)
	}
	unlock()
	if errors.Is(err, fs.ErrNotExist) && !isIndexed { // the listing may show another key for f
		if err := s.AwaitIndex(ctx, f); err != nil {
			return nil, nil, err
		}
		return s.OpenWithRecord(ctx, f)
	}
	return r, record, err
}

// Stat describes a stored file. The digest is empty if the file has no record.
func (s *Store) Stat(ctx context.Context, f file) (comfy.StoredFile, error) {
	if known, _ := s.entry(f); known.record != nil {
		return comfy.StoredFile{File: f, Digest: known.record.Digest, Size: known.size, Owner: known.record.Owner}, nil
	}
	r, record, err := s.OpenWithRecord(ctx, f)
	if errors.Is(err, ErrDamaged) && record != nil {
		return comfy.StoredFile{File: f, Digest: record.Digest, Size: record.Size, Owner: record.Owner}, nil
	}
	if errors.Is(err, ErrDamaged) { // its owner is unknown, and nothing can read it
		err = fmt.Errorf("%w: %w", fs.ErrNotExist, err)
	}
	if err != nil {
		return comfy.StoredFile{}, err
	}
	size, err := r.Seek(0, io.SeekEnd)
	return comfy.StoredFile{File: f, Digest: record.Digest, Size: size, Owner: record.Owner}, errors.Join(err, r.Close())
}

// Identify returns the current content of a stored file. With bind, that content survives an overwrite.
func (s *Store) Identify(ctx context.Context, f file, bind bool) (comfy.StoredFile, error) {
	if err := s.AwaitIndex(ctx, f); err != nil {
		return comfy.StoredFile{}, err
	}
	defer s.lockFile(f)()
	if !s.Has(f) {
		return comfy.StoredFile{}, fs.ErrNotExist
	}
	record, err := s.ensureRecord(ctx, f)
	if err != nil {
		return comfy.StoredFile{}, err
	}
	s.update(f, func(stored *storedFile) { stored.isBound = stored.isBound || bind })
	return comfy.StoredFile{File: f, Digest: record.Digest, Size: record.Size, Owner: record.Owner}, nil
}

// OpenBound opens the content that Identify returned, even if its name has been overwritten since.
// The reader must be read from its start.
func (s *Store) OpenBound(ctx context.Context, bound comfy.StoredFile) (io.ReadSeekCloser, error) {
	r, record, err := s.OpenWithRecord(ctx, bound.File)
	switch {
	case err == nil && record.Digest == bound.Digest:
		return r, nil
	case err == nil && record.Digest == "": // its record is lost
		return s.verifyBound(r, bound)
	case err == nil:
		_ = r.Close() //nolint:errcheck // it was only read
		err = fmt.Errorf("%s was overwritten, and its earlier content: %w", PathOf(bound.File), fs.ErrNotExist)
	}
	blob, replacedErr := s.blobs.Get(ctx, s.key(replacedFile(bound.Digest)))
	if errors.Is(replacedErr, fs.ErrNotExist) {
		return nil, err
	}
	if replacedErr != nil {
		return nil, replacedErr
	}
	return s.verifyBound(blob, bound)
}

func (*Store) verifyBound(blob io.ReadSeekCloser, bound comfy.StoredFile) (io.ReadSeekCloser, error) {
	r, err := verify(blob, PathOf(bound.File), &Record{Digest: bound.Digest, Size: bound.Size})
	if err != nil {
		return nil, err
	}
	return r, nil
}

// ReadToEnd verifies all of a file that an open function returned, and closes it.
func ReadToEnd(r io.ReadSeekCloser, err error) error {
	if err != nil {
		return err
	}
	_, err = io.Copy(io.Discard, r)
	return errors.Join(err, r.Close())
}

// IsLost reports whether an error means that a stored file is missing or damaged, so that a retry cannot help.
func IsLost(err error) bool { return errors.Is(err, fs.ErrNotExist) || errors.Is(err, ErrDamaged) }
