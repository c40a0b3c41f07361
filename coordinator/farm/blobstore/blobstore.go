// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blobstore stores the large values of the ComfyUI API: prompt bodies, uploads, results and history.
// A store is a local folder, or a bucket of an S3-compatible service that several coordinators share.
//
// Any package may import it. It is the only importer of the S3 client library.
package blobstore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"
	"time"
)

var (
	// ErrNotFound means that no blob has the key. It matches fs.ErrNotExist.
	ErrNotFound = fmt.Errorf("the blob %w", fs.ErrNotExist)
	// ErrExists means that Create found a blob with the key.
	ErrExists = errors.New("the blob exists already")
	// ErrBadKey means that a key is not a safe relative path.
	ErrBadKey = errors.New("invalid blob key")
	// ErrDamaged means that a blob differs from the content that was stored. A store verifies only the
	// user data of a bucket. Other blobs are verified by their readers, against a digest.
	ErrDamaged = errors.New("the blob is damaged")
	// ErrFull means that the disk or the bucket has no free space.
	ErrFull = errors.New("the blob store is full")
	// ErrIncomplete means that a listing has reported all blobs except those of an unreadable subfolder.
	ErrIncomplete = errors.New("the listing is incomplete")
	// ErrUnreachable means that the store does not respond, or refuses this client. The failure of
	// one object does not match it, so a caller may wait for the store without holding up other work.
	ErrUnreachable = errors.New("the blob store is unreachable")
)

// UserPrefix starts the keys of the front end's settings and saved workflows.
const UserPrefix = "user/"

// Info describes a blob. Modified comes from the store's clock, and may be rounded to seconds.
type Info struct {
	Key      string
	Size     int64 // in bytes
	Modified time.Time
}

// Store is a set of blobs. It is safe for concurrent use.
//
// A key is a slash-separated relative path without the characters that Windows forbids in file names.
// No key may be a folder of another key, and keys must differ in more than case.
type Store interface {
	// Put stores the content of r atomically and durably, and replaces any blob of that key.
	// The size is in bytes, or -1 if it is unknown. Content of another size is an error.
	Put(ctx context.Context, key string, r io.Reader, size int64) error
	// Get opens a blob, or returns ErrNotFound. The reader is valid until ctx ends.
	Get(ctx context.Context, key string) (io.ReadSeekCloser, error)
	// Delete removes a blob. A missing blob is not an error.
	Delete(ctx context.Context, key string) error
	// List calls fn for each blob whose key starts with prefix, in no particular order.
	// It stops at the first error of fn and returns it. fn may use the store.
	List(ctx context.Context, prefix string, fn func(Info) error) error
	// IsShared reports whether other coordinators can use the same blobs.
	IsShared() bool
	// String names the store in messages. It contains no credentials.
	String() string
}

// Create is Put for a key that the caller believes to be free. A shared store returns ErrExists
// if another coordinator has written the key, provided that the service has conditional writes.
func Create(ctx context.Context, s Store, key string, r io.Reader, size int64) error {
	if c, ok := s.(interface {
		Create(context.Context, string, io.Reader, int64) error
	}); ok {
		return c.Create(ctx, key, r, size)
	}
	return s.Put(ctx, key, r, size)
}

// ListReadable is like List, but an unreadable subfolder is not a failure. It reports that error, which
// matches ErrIncomplete, by calling skip.
func ListReadable(ctx context.Context, s Store, prefix string, fn func(Info) error, skip func(error)) error {
	err := s.List(ctx, prefix, fn)
	if errors.Is(err, ErrIncomplete) {
		skip(err)
		return nil
	}
	return err
}

// IsOutage reports whether an operation that failed with err would fail for any other blob too, because the
// store is unreachable or ctx has ended.
func IsOutage(ctx context.Context, err error) bool {
	return ctx.Err() != nil || errors.Is(err, ErrUnreachable)
}

// DeleteAll deletes blobs and returns the first error. It continues after the failure of a single blob.
func DeleteAll(ctx context.Context, s Store, keys []string) (first error) {
	for _, key := range keys {
		err := s.Delete(ctx, key)
		if err != nil && IsOutage(ctx, err) {
			return err
		}
		first = cmp.Or(first, err)
	}
	return first
}

// PutBytes stores content under key.
func PutBytes(ctx context.Context, s Store, key string, content []byte) error {
	return s.Put(ctx, key, bytes.NewReader(content), int64(len(content)))
}

// GetBytes returns the content of a blob, or ErrNotFound.
func GetBytes(ctx context.Context, s Store, key string) ([]byte, error) {
	r, err := s.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(r)
}

// checkKey returns ErrBadKey unless key is a safe relative path on every system.
// Users choose the names below UserPrefix, so those need only be safe on this system.
func checkKey(key string) error {
	forbidden := `\:*?"<>|`
	if strings.HasPrefix(key, UserPrefix) {
		forbidden = `\`
	}
	for part := range strings.SplitSeq(key, "/") {
		if part == "." || !filepath.IsLocal(part) || len(part) > 255 || strings.HasSuffix(part, partialSuffix) ||
			strings.ContainsAny(part, forbidden) || strings.ContainsFunc(part, func(r rune) bool { return r < ' ' || r == 0x7f }) {
			return fmt.Errorf("%w: %.200q", ErrBadKey, key)
		}
	}
	return nil
}

// prefixFolder returns the folder that contains all keys with the prefix: empty, or ending in a slash.
func prefixFolder(prefix string) (string, error) {
	folder := prefix[:strings.LastIndexByte(prefix, '/')+1]
	if folder == "" {
		return "", nil
	}
	return folder, checkKey(strings.TrimSuffix(folder, "/"))
}

// copyContent copies r to w and returns the number of bytes. It checks the size unless that is negative.
func copyContent(w io.Writer, r io.Reader, size int64) (int64, error) {
	if size < 0 {
		return io.Copy(w, r)
	}
	n, err := io.Copy(w, io.LimitReader(r, size+1))
	if err == nil && n != size {
		err = fmt.Errorf("the content does not have the announced size of %d bytes", size)
	}
	return n, err
}
