// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package digestdir is a content-addressed file cache: each file is named by its SHA-256 and is
// verified before use. Package filecache bounds its size.
//
// The coordinator imports it for the files that clients upload, and the agent for its copies of them.
package digestdir

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"sync/atomic"

	"github.com/distorch/distorch/internal/base/filecache"
)

// Errors that callers distinguish.
var (
	ErrMissing  = errors.New("no file of this digest")
	ErrMismatch = errors.New("the bytes are not those of the digest")
	ErrFull     = filecache.ErrFull
)

const (
	writing = ".writing-"
	suffix  = ".safetensors"
)

// Check returns an error unless digest is a SHA-256 in lower-case hexadecimal.
func Check(digest string) error {
	if len(digest) != hex.EncodedLen(sha256.Size) || strings.Trim(digest, "0123456789abcdef") != "" {
		return fmt.Errorf("%.80q is no SHA-256 in 64 hexadecimal digits", digest)
	}
	return nil
}

// Dir is an open cache. It is safe for concurrent use.
type Dir struct {
	cache     *filecache.Cache
	unwritten atomic.Int64 // bytes that the running calls of Put have yet to write
}

// Open opens or creates the cache in the directory path. The limit is in bytes, and 0 means no limit.
func Open(path string, limit int64) (*Dir, error) {
	cache, err := filecache.Open(filecache.Config{Dir: path, Limit: cmp.Or(limit, math.MaxInt64), Temp: writing + "*", Owns: func(name string) bool {
		digest, ok := strings.CutSuffix(name, suffix)
		return ok && Check(digest) == nil
	}})
	return &Dir{cache: cache}, err
}

// Path returns where a file is or would be stored.
func (d *Dir) Path(digest string) string { return d.cache.Path(digest + suffix) }

// Has reports whether the file exists, without verifying it.
func (d *Dir) Has(digest string) bool {
	_, err := os.Stat(d.Path(digest))
	return err == nil
}

// Find returns a file's path and size, and marks it as used. It neither verifies nor pins the file.
func (d *Dir) Find(digest string) (path string, bytes int64, ok bool) {
	bytes, ok = d.cache.Use(digest+suffix, math.MaxInt64) // a new modification time would hide a change from Use
	if ok && !d.Has(digest) {
		_ = d.cache.Remove(digest+suffix, true) // another program has deleted it
		return "", 0, false
	}
	return d.Path(digest), bytes, ok
}

// Use returns a file's path and pins the file until release is called. It returns ErrMissing if there
// is no such file. A file whose content does not match is removed, and the error is ErrMismatch.
func (d *Dir) Use(digest string) (path string, release func(), err error) {
	return d.pinned(digest, d.verify)
}

// pinned pins a file and calls ensure with its digest. The pin is released if ensure fails.
func (d *Dir) pinned(digest string, ensure func(digest string) error) (path string, release func(), err error) {
	if err := Check(digest); err != nil {
		return "", nil, err
	}
	release = d.cache.Pin(digest + suffix)
	if err := ensure(digest); err != nil {
		release()
		return "", nil, err
	}
	return d.Path(digest), release, nil
}

func (d *Dir) verify(digest string) error {
	got, err := d.cache.Digest(digest + suffix)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return fmt.Errorf("%w %s", ErrMissing, digest)
	case err != nil:
		return err
	case got != digest:
		return errors.Join(fmt.Errorf("%s: %w", d.Path(digest), mismatch(got, digest)), d.cache.Remove(digest+suffix, true))
	}
	d.cache.Use(digest+suffix, 0)
	return nil
}

func mismatch(got, want string) error {
	return fmt.Errorf("%w: SHA-256 %s, not %s", ErrMismatch, got, want)
}

// Put stores a file of the given size, which fill writes, and returns it as Use does.
// After an error, nothing of the file remains.
func (d *Dir) Put(digest string, bytes int64, fill func(io.Writer) error) (path string, release func(), err error) {
	limited := func(w io.Writer) error {
		to := &limitedWriter{to: w, limit: bytes, unwritten: &d.unwritten}
		d.unwritten.Add(bytes)
		defer func() { d.unwritten.Add(to.n - bytes) }()
		return fill(to)
	}
	return d.pinned(digest, func(string) error {
		return d.cache.Put(digest+suffix, max(bytes, 0), limited, func(_ *os.File, written int64, got string) error {
			switch {
			case written != bytes:
				return fmt.Errorf("%w: received %d of %d bytes", ErrMismatch, written, bytes)
			case got != digest:
				return mismatch(got, digest)
			}
			return nil // no fsync: Use detects a file that a crash has damaged
		})
	})
}

// Take adds the file from by a hard link, or by a copy if linking fails, and returns it as Use does.
func (d *Dir) Take(digest, from string) (path string, release func(), err error) {
	if path, release, err = d.Use(digest); !errors.Is(err, ErrMissing) && !errors.Is(err, ErrMismatch) {
		return path, release, err
	}
	f, err := os.Open(from)
	if err != nil {
		return "", nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return "", nil, err
	}
	defer d.cache.Pin(digest + suffix)()
	if d.cache.Link(digest+suffix, from, info.Size()) == nil {
		_ = f.Close() // Use removes a link to wrong content, which Windows refuses while the file is open
		return d.Use(digest)
	}
	return d.Put(digest, info.Size(), func(w io.Writer) error {
		_, err := io.Copy(w, f)
		return err
	})
}

// limitedWriter fails at the first write that would exceed its limit.
type limitedWriter struct {
	to        io.Writer
	n, limit  int64
	unwritten *atomic.Int64 // decreases as n increases
}

func (c *limitedWriter) Write(b []byte) (int, error) {
	c.unwritten.Add(-int64(len(b)))
	if c.n += int64(len(b)); c.n > c.limit {
		return 0, fmt.Errorf("%w: received more than %d bytes", ErrMismatch, c.limit)
	}
	return c.to.Write(b)
}

// Keep removes every file that is neither pinned nor wanted.
func (d *Dir) Keep(wanted func(digest string) bool) {
	for _, name := range d.cache.Names() {
		if !wanted(strings.TrimSuffix(name, suffix)) {
			_ = d.cache.Remove(name, false) // the next call tries again
		}
	}
}
