// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package filecache is a size-bounded cache of files in one directory, with least recently used
// (LRU) eviction. Files are written atomically: each is complete or absent.
//
// The cache stores no index. A new process finds the files by their names and orders them by their
// modification times.
//
// Any package may import it.
package filecache

import (
	"container/list"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// ErrFull means that a file does not fit even after all evictable files were removed.
var ErrFull = errors.New("the file cache is full")

// Config describes a cache and its file names. A name is a slash-separated path relative to Dir.
type Config struct {
	Dir   string
	Limit int64 // in bytes
	// Temp is the [os.CreateTemp] pattern of files that are being written.
	Temp string
	// Owns reports whether a file in Dir belongs to the cache. Other files are never touched.
	// For a subdirectory, the name ends with a slash.
	Owns func(name string) bool
}

// Cache is an open file cache. It is safe for concurrent use.
type Cache struct {
	cfg Config

	mu    sync.Mutex
	files map[string]*entry
	order list.List // of *entry, least recently used first
	bytes int64     // of all files, including the space reserved for writes in progress
	pins  map[string]int
}

type entry struct {
	name   string
	info   fs.FileInfo // size and modification time for which digest is valid
	digest string      // SHA-256 in hexadecimal; empty until computed
	used   time.Time
	at     *list.Element
}

// Open creates the directory if necessary, indexes its files, removes incomplete files of an earlier
// process, and evicts down to the limit.
func Open(cfg Config) (*Cache, error) {
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, err
	}
	var found []*entry
	err := fs.WalkDir(os.DirFS(cfg.Dir), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			if err == nil && d.IsDir() && name != "." && !cfg.Owns(name+"/") {
				return fs.SkipDir
			}
			return err
		}
		if incomplete, _ := filepath.Match(cfg.Temp, d.Name()); incomplete {
			_ = os.Remove(filepath.Join(cfg.Dir, name)) // the next start tries again
		} else if info, err := d.Info(); err == nil && cfg.Owns(name) {
			found = append(found, &entry{name: name, info: info, used: info.ModTime()})
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", cfg.Dir, err)
	}
	c := &Cache{cfg: cfg, files: map[string]*entry{}, pins: map[string]int{}}
	slices.SortStableFunc(found, func(a, b *entry) int { return a.used.Compare(b.used) })
	for _, e := range found {
		c.insert(e)
	}
	c.evict(0)
	return c, nil
}

// Path returns where the named file is or would be stored.
func (c *Cache) Path(name string) string { return filepath.Join(c.cfg.Dir, name) }

// Has reports whether the cache holds the named file.
func (c *Cache) Has(name string) bool { return c.lookup(name) != nil }

func (c *Cache) lookup(name string) *entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.files[name]
}

// Names returns the names of all files, in no particular order.
func (c *Cache) Names() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Keys(c.files))
}

// Bytes returns the space in use, including the space reserved for writes in progress.
func (c *Cache) Bytes() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}

// Use marks a file as the most recently used and returns its size. If the file was unused for at least
// touchAfter, Use also sets its modification time, so that the order survives a restart.
// Unless the file is pinned, it may be evicted at any time afterwards.
func (c *Cache) Use(name string, touchAfter time.Duration) (bytes int64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, now := c.files[name], time.Now()
	if e == nil {
		return 0, false
	}
	if now.Sub(e.used) >= touchAfter {
		if errors.Is(os.Chtimes(c.Path(name), time.Time{}, now), fs.ErrNotExist) {
			c.forget(name)
			return 0, false
		}
		if info, err := os.Stat(c.Path(name)); err == nil && info.Size() == e.info.Size() {
			e.info = info
		}
	}
	e.used = now
	c.order.MoveToBack(e.at)
	return e.info.Size(), true
}

// Pin protects the named file, present or future, from eviction until release is called.
func (c *Cache) Pin(name string) (release func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pins[name]++
	return sync.OnceFunc(func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.pins[name]--; c.pins[name] == 0 {
			delete(c.pins, name)
		}
	})
}

// Open opens a file for reading. It returns [fs.ErrNotExist] if the cache does not hold the file, and
// forgets a file that another program has removed.
func (c *Cache) Open(name string) (*os.File, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.files[name] == nil {
		return nil, fs.ErrNotExist
	}
	f, err := os.Open(c.Path(name))
	if errors.Is(err, fs.ErrNotExist) {
		c.forget(name)
	}
	return f, err
}

// Digest returns a file's SHA-256 in hexadecimal. It reads the file again only if its size or
// modification time has changed.
func (c *Cache) Digest(name string) (string, error) {
	e := c.lookup(name)
	f, err := c.Open(name)
	if err != nil {
		return "", err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return "", err
	}
	c.mu.Lock()
	if e != nil && e.digest != "" && info.Size() == e.info.Size() && info.ModTime().Equal(e.info.ModTime()) {
		defer c.mu.Unlock()
		return e.digest, nil
	}
	c.mu.Unlock()
	h := sha256.New()
	if _, err := io.Copy(h, f); err != nil {
		return "", fmt.Errorf("read %s: %w", f.Name(), err)
	}
	digest := hex.EncodeToString(h.Sum(nil))
	c.mu.Lock()
	defer c.mu.Unlock()
	if e != nil && c.files[name] == e { // not replaced or evicted meanwhile
		c.bytes += info.Size() - e.info.Size()
		e.info, e.digest = info, digest
	}
	return digest, nil
}

// Put writes a file through fill and replaces any file of that name. It first reserves space for
// reserve bytes, or returns [ErrFull]. If the size is unknown, reserve is 0 and eviction follows the
// write. Before the file gets its name, check receives it with its size and SHA-256.
// After an error, nothing of the file remains.
func (c *Cache) Put(name string, reserve int64, fill func(io.Writer) error, check func(f *os.File, bytes int64, digest string) error) error {
	return c.add(name, reserve, func(dir string) (temp, digest string, err error) {
		f, err := os.CreateTemp(dir, c.cfg.Temp)
		if err != nil {
			return "", "", err
		}
		h := startHasher(sha256.New())
		defer h.finish()
		if err = fill(io.MultiWriter(h, f)); err == nil {
			digest = h.finish()
			bytes, _ := f.Seek(0, io.SeekCurrent) // cannot fail on a regular file
			err = check(f, bytes, digest)
		}
		if closed := f.Close(); err == nil {
			err = closed
		}
		return f.Name(), digest, err
	})
}

// Link adds a hard link to the file from, which has the given size. It can return [ErrFull].
func (c *Cache) Link(name, from string, bytes int64) error {
	return c.add(name, bytes, func(string) (_, _ string, err error) {
		if err = os.Link(from, c.Path(name)); errors.Is(err, fs.ErrExist) {
			err = nil
		}
		return "", "", err
	})
}

// add reserves space, calls create without the lock, and indexes the file. If create returns a
// temporary file, add renames it, or removes it after an error.
func (c *Cache) add(name string, reserve int64, create func(dir string) (temp, digest string, err error)) (err error) {
	c.mu.Lock()
	if !c.evict(reserve) && reserve > 0 {
		defer c.mu.Unlock()
		return fmt.Errorf("%w: the file has %d bytes, %s is limited to %d, and %d are in use", ErrFull, reserve, c.cfg.Dir, c.cfg.Limit, c.bytes)
	}
	c.bytes += reserve
	c.mu.Unlock()
	temp, digest, err := create(filepath.Dir(c.Path(name)))

	defer c.Pin(name)() // the new file is never the one to be evicted
	c.mu.Lock()
	defer c.mu.Unlock()
	c.bytes -= reserve
	if temp != "" {
		if err == nil {
			err = wholefile.Rename(temp, c.Path(name))
		}
		_ = os.Remove(temp) // already gone after a rename
	}
	if err != nil {
		return err
	}
	info, err := os.Stat(c.Path(name))
	if err == nil {
		c.insert(&entry{name: name, info: info, digest: digest, used: time.Now()})
		c.evict(0)
	}
	return err
}

// Remove deletes a file, unless it is pinned and force is false.
func (c *Cache) Remove(name string, force bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.remove(name, force)
}

// Evictable returns the least recently used files that are neither pinned nor kept, until they have at
// least the wanted bytes, and their total size. It calls isKept with the cache locked.
func (c *Cache) Evictable(wanted int64, isKept func(name string) bool) (names []string, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for at := c.order.Front(); at != nil && bytes < wanted; at = at.Next() {
		if e := at.Value.(*entry); c.pins[e.name] == 0 && !isKept(e.name) {
			names, bytes = append(names, e.name), bytes+e.info.Size()
		}
	}
	return names, bytes
}

// The remaining methods require c.mu.

func (c *Cache) remove(name string, force bool) error {
	if c.pins[name] > 0 && !force {
		return nil
	}
	if err := os.Remove(c.Path(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	c.forget(name)
	return nil
}

// evict removes the least recently used files until extra more bytes fit, and reports whether they do.
func (c *Cache) evict(extra int64) bool {
	for at := c.order.Front(); at != nil && c.bytes > c.cfg.Limit-extra; {
		e := at.Value.(*entry)
		at = at.Next()
		_ = c.remove(e.name, false) // Windows refuses while the file is open: try the next
	}
	return c.bytes <= c.cfg.Limit-extra
}

func (c *Cache) insert(e *entry) {
	c.forget(e.name)
	c.files[e.name], e.at = e, c.order.PushBack(e)
	c.bytes += e.info.Size()
}

func (c *Cache) forget(name string) {
	if e := c.files[name]; e != nil {
		c.order.Remove(e.at)
		delete(c.files, name)
		c.bytes -= e.info.Size()
	}
}
