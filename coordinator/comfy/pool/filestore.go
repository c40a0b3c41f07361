// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"container/list"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/farm/blobstore"
)

const maxCounters = 100_000

var errTooLarge = errors.New("larger than the storage limit for all ComfyUI files")

// fileStore stores uploads and results in a blob store under ComfyUI's own names, assigns unique names
// to new files, and evicts the least recently used files. Its index is in memory (see fileindex.go).
type fileStore struct {
	blobs  blobstore.Store
	prefix string // of all keys
	limit  int64  // in bytes
	pinned func(file) bool
	log    *slog.Logger
	keys   keyTable

	evicting sync.Mutex // held for one round of eviction; taken before mu

	mu         sync.Mutex
	files      map[file]*storedFile
	order      list.List              // of *storedFile, least recently used first
	bytes      int64                  // of all files
	taken      map[file]bool          // names reserved for files that are not stored yet
	changing   map[file]chan struct{} // files being written or deleted; closed afterwards
	counters   map[string]int         // last number assigned, by kind, folder and prefix
	tombstones tombstones
	isIndexed  map[string]bool // by kind
	indexErr   error           // of the last listing, while the index is incomplete
	indexed    chan struct{}   // closed and replaced when isIndexed or indexErr changes
}

type storedFile struct {
	file
	size    int64
	at      *list.Element
	digest  string    // SHA-256 in hexadecimal; empty until computed
	version time.Time // modification time of the local file that has this digest
}

// openFileStore opens the files in cfg.Blobs, or else in cfg.Dir. It indexes a folder at once.
// A shared store is indexed by loadIndex, because listing 100,000 objects takes many seconds.
func openFileStore(ctx context.Context, cfg Config) (s *fileStore, err error) {
	s = &fileStore{
		blobs: cfg.Blobs, prefix: "files/", limit: cfg.Storage, pinned: cfg.Pinned, log: cfg.Log,
		files: map[file]*storedFile{}, taken: map[file]bool{}, changing: map[file]chan struct{}{}, counters: map[string]int{},
		isIndexed: map[string]bool{}, indexed: make(chan struct{}),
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

func (s *fileStore) key(f file) string { return s.prefix + s.keys.key(f) }

// count makes later names have higher numbers. s.mu is held.
func (s *fileStore) count(f file) {
	if before, n, _, ok := numbered(f.Name); ok {
		key := counter(f, before)
		if _, known := s.counters[key]; !known && len(s.counters) >= maxCounters {
			clear(s.counters) // free names are still looked for in the index
		}
		s.counters[key] = max(s.counters[key], n)
	}
}

// claim reserves a name that no other file has or had: the file's own if that is free, else
// ComfyUI's next number, or a number in parentheses.
func (s *fileStore) claim(ctx context.Context, f file) (file, error) {
	if err := s.awaitIndex(ctx, f); err != nil {
		return file{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	wanted := f
	before, n, after, ok := numbered(f.Name)
	if ok {
		n = max(n, s.counters[counter(f, before)]+1)
		f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
	}
	for i := 1; s.taken[f] || s.files[f] != nil || s.tombstones.has(f); i++ {
		if ok {
			n++
			f.Name = fmt.Sprintf("%s%05d%s", before, n, after)
			continue
		}
		f.Name = withCopyNumber(wanted.Name, i)
	}
	s.count(f)
	s.taken[f] = true
	return f, nil
}

// take reserves exactly this name, and reports whether it was free.
func (s *fileStore) take(f file) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.taken[f] || s.files[f] != nil {
		return false
	}
	s.taken[f] = true
	return true
}

// release frees a reserved name whose file was not stored.
func (s *fileStore) release(f file) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.taken, f)
}

// lockFile waits until f is neither being written nor deleted, so that index and store agree.
func (s *fileStore) lockFile(f file) (unlock func()) {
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

// put stores a file durably and then evicts others. Under a reserved name it returns blobstore.ErrExists
// if an earlier dispatcher has written that name meanwhile. Under any other name it overwrites.
func (s *fileStore) put(ctx context.Context, f file, content io.Reader) error {
	if err := s.awaitIndex(ctx, f); err != nil {
		return err
	}
	unlock := s.lockFile(f)
	s.mu.Lock()
	isNew := s.taken[f]
	s.mu.Unlock()
	hash := sha256.New()
	counted := &boundedReader{r: io.TeeReader(content, hash), limit: s.limit}
	var err error
	s.keys.assign(f)
	if isNew {
		err = blobstore.Create(ctx, s.blobs, s.key(f), counted, -1)
	} else {
		err = s.blobs.Put(ctx, s.key(f), counted, -1)
	}
	s.mu.Lock()
	if err == nil {
		delete(s.taken, f)
		s.insert(&storedFile{file: f, size: counted.bytes, digest: hex.EncodeToString(hash.Sum(nil))}, s.order.PushBack)
	} else if errors.Is(err, blobstore.ErrExists) {
		delete(s.taken, f)
		s.insert(&storedFile{file: f}, s.order.PushBack) // the next listing has its size
	}
	s.mu.Unlock()
	unlock()
	if errors.Is(err, errTooLarge) {
		return s.tooLarge(f)
	}
	if err == nil {
		s.evict(ctx, f)
	}
	return err
}

func (s *fileStore) tooLarge(f file) error {
	return fmt.Errorf("%s is %w: %d bytes (comfy.storage)", nameOf(f), errTooLarge, s.limit)
}

// boundedReader counts bytes, and fails with errTooLarge beyond its limit.
type boundedReader struct {
	r            io.Reader
	bytes, limit int64
}

func (b *boundedReader) Read(p []byte) (int, error) {
	n, err := b.r.Read(p)
	if b.bytes += int64(n); b.bytes > b.limit {
		return 0, errTooLarge
	}
	return n, err
}

// has reports whether a file is stored, and marks it as used. While its kind is not indexed yet, has
// reports true, so that no valid prompt is refused after a restart. It never waits for the store.
func (s *fileStore) has(f file) bool {
	if valid(f) != nil {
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

// open opens a file and marks it as used. It returns fs.ErrNotExist if the file is not stored.
func (s *fileStore) open(ctx context.Context, f file) (io.ReadSeekCloser, error) {
	if err := valid(f); err != nil {
		return nil, err
	}
	if !s.has(f) {
		return nil, fs.ErrNotExist
	}
	s.mu.Lock()
	stored, isIndexed := s.files[f], s.isIndexed[f.Type]
	s.mu.Unlock()
	r, err := s.blobs.Get(ctx, s.key(f))
	if errors.Is(err, fs.ErrNotExist) && !isIndexed { // the listing may show another key for f
		if err := s.awaitIndex(ctx, f); err != nil {
			return nil, err
		}
		return s.open(ctx, f)
	}
	if errors.Is(err, fs.ErrNotExist) { // another program has removed it
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.files[f] == stored {
			s.remove(f)
		}
	}
	return r, err
}

// sum returns the SHA-256 of a file in hexadecimal. It is computed again after a user has edited a local file.
func (s *fileStore) sum(ctx context.Context, f file) (string, error) {
	var known storedFile
	s.mu.Lock()
	stored := s.files[f]
	if stored != nil {
		known = *stored
	}
	s.mu.Unlock()
	if known.digest != "" && s.blobs.IsShared() {
		return known.digest, nil
	}
	r, err := s.open(ctx, f)
	if err != nil {
		return "", err
	}
	defer r.Close()
	var version time.Time
	if local, ok := r.(*os.File); ok {
		info, err := local.Stat()
		if err != nil {
			return "", err
		}
		if version = info.ModTime(); known.digest != "" && version.Equal(known.version) && info.Size() == known.size {
			return known.digest, nil
		}
	}
	digest, size, err := digestOf(r)
	if err != nil {
		return "", err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if stored != nil && s.files[f] == stored {
		s.bytes += size - stored.size
		stored.digest, stored.version, stored.size = digest, version, size
	}
	return digest, nil
}

// digestOf returns the SHA-256 and the size of content, and rewinds it.
func digestOf(content io.ReadSeeker) (digest string, size int64, err error) {
	hash := sha256.New()
	if size, err = io.Copy(hash, content); err == nil {
		_, err = content.Seek(0, io.SeekStart)
	}
	return hex.EncodeToString(hash.Sum(nil)), size, err
}

// keep stores an upload. Without overwrite, it reuses a file of the same name and content, and numbers one of
// other content. It returns blobstore.ErrFull if pinned files leave no space.
func (s *fileStore) keep(ctx context.Context, f file, overwrite bool, content io.ReadSeeker) (file, error) {
	if err := s.awaitIndex(ctx, f); err != nil {
		return file{}, err
	}
	digest, size, err := digestOf(content)
	if err != nil {
		return file{}, err
	}
	if size > s.limit {
		return file{}, s.tooLarge(f)
	}
	wanted := f
	for i := 1; !overwrite && !s.take(f); i++ {
		sum, err := s.sum(ctx, f)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return file{}, err
		}
		if sum == digest {
			return f, nil
		}
		f.Name = withCopyNumber(wanted.Name, i)
	}
	if _, fits := s.chooseVictims(f, size); fits {
		err = s.put(ctx, f, content)
	} else {
		err = fmt.Errorf("%w: the files of queued prompts fill the %d bytes of comfy.storage: raise it, or wait for the queue", blobstore.ErrFull, s.limit)
	}
	if errors.Is(err, blobstore.ErrExists) { // put has indexed that file, so the next attempt compares with it
		if _, err := content.Seek(0, io.SeekStart); err != nil {
			return file{}, err
		}
		return s.keep(ctx, wanted, overwrite, content)
	}
	if err != nil && !overwrite {
		s.release(f)
	}
	return f, err
}
