// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package documents keeps the large parts of the queue in a blob store: prompts' bodies and history
// entries. Each is compressed JSON, named by its SHA-256, and belongs to exactly one record.
//
// Only coordinator/comfy imports it.
package documents

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// ErrLost means that a document is missing or damaged, so that a retry cannot help.
var ErrLost = errors.New("missing or damaged")

// Digest is the SHA-256 of a document's blob, in hexadecimal.
type Digest string

// Folder is the documents under one key prefix. It is safe for concurrent use.
type Folder struct {
	blobs       blobstore.Store
	prefix      string
	compressors sync.Pool // of *gzip.Writer

	mu       sync.Mutex
	used     map[Digest]struct{} // named by a record, or about to be
	released []Digest            // to be deleted by Collect
}

// NewFolder returns the documents whose keys start with prefix.
func NewFolder(blobs blobstore.Store, prefix string) *Folder {
	return &Folder{blobs: blobs, prefix: prefix, used: map[Digest]struct{}{}}
}

func digestOf(blob []byte) Digest {
	sum := sha256.Sum256(blob)
	return Digest(hex.EncodeToString(sum[:]))
}

// Put stores a document durably and retains it until Release.
//
// The gzip header holds a random comment, so equal documents get different blobs. A delayed
// deletion, even by a deposed dispatcher, can therefore never hit the blob of another record.
func (f *Folder) Put(ctx context.Context, document []byte) (Digest, error) {
	var blob bytes.Buffer
	z, ok := f.compressors.Get().(*gzip.Writer)
	if !ok {
		z, _ = gzip.NewWriterLevel(nil, gzip.BestSpeed) //nolint:errcheck // the level is valid
	}
	z.Reset(&blob)
	z.Comment = rand.Text()
	_, err := z.Write(document)
	err = errors.Join(err, z.Close())
	f.compressors.Put(z)
	if err != nil {
		return "", fmt.Errorf("compress a document: %w", err)
	}
	d := digestOf(blob.Bytes())
	f.Retain(d)
	if err := blobstore.PutBytes(ctx, f.blobs, f.prefix+string(d), blob.Bytes()); err != nil {
		f.Release(d)
		return "", err
	}
	return d, nil
}

// Get returns a document, or an error that matches ErrLost if it is missing or damaged.
func (f *Folder) Get(ctx context.Context, d Digest) ([]byte, error) {
	key := f.prefix + string(d)
	blob, err := blobstore.GetBytes(ctx, f.blobs, key)
	if errors.Is(err, blobstore.ErrNotFound) || errors.Is(err, blobstore.ErrBadKey) || err == nil && digestOf(blob) != d {
		return nil, fmt.Errorf("%s in %s is %w", key, f.blobs, ErrLost)
	}
	if err != nil {
		return nil, err
	}
	z, err := gzip.NewReader(bytes.NewReader(blob))
	if err != nil {
		return nil, fmt.Errorf("%s in %s is %w: %w", key, f.blobs, ErrLost, err)
	}
	return io.ReadAll(z)
}

// Retain protects a document from Sweep.
func (f *Folder) Retain(d Digest) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.used[d] = struct{}{}
}

// Release lets the next Collect delete a document. Its record must be known not to exist.
// An empty digest is ignored.
func (f *Folder) Release(d Digest) {
	if d == "" {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.used, d)
	f.released = append(f.released, d)
}

// Collect deletes the released documents. After an error, the next Sweep finds the rest.
func (f *Folder) Collect(ctx context.Context) error {
	f.mu.Lock()
	released := f.released
	f.released = nil
	f.mu.Unlock()
	return f.delete(ctx, released)
}

func (f *Folder) delete(ctx context.Context, digests []Digest) error {
	keys := make([]string, len(digests))
	for i, d := range digests {
		keys[i] = f.prefix + string(d)
	}
	return blobstore.DeleteAll(ctx, f.blobs, keys)
}

// Sweep deletes the documents that no record names, such as those that a crash left behind.
//
// confirm must return nil only if this dispatcher still leads. It is called after the listing,
// which proves that no listed blob belongs to a successor. No clock is involved.
func (f *Folder) Sweep(ctx context.Context, confirm func() error) error {
	var unused []Digest
	err := f.blobs.List(ctx, f.prefix, func(info blobstore.Info) error {
		if d := Digest(info.Key[len(f.prefix):]); !f.isUsed(d) {
			unused = append(unused, d)
		}
		return nil
	})
	if err != nil || len(unused) == 0 {
		return err
	}
	if err := confirm(); err != nil {
		return err
	}
	return f.delete(ctx, slices.DeleteFunc(unused, f.isUsed))
}

func (f *Folder) isUsed(d Digest) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, ok := f.used[d]
	return ok
}
