// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
)

// memory is a Store whose blobs last as long as the process.
type memory struct {
	mu    sync.Mutex
	blobs map[string]memoryBlob
}

type memoryBlob struct {
	content  []byte // immutable
	modified time.Time
}

type memoryReader struct{ *bytes.Reader }

func (memoryReader) Close() error { return nil }

// NewMemory returns an empty store that keeps its blobs in memory.
func NewMemory() Store { return &memory{blobs: map[string]memoryBlob{}} }

func (m *memory) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return err
	}
	var content bytes.Buffer
	if _, err := copyContent(&content, r, size); err != nil {
		return fmt.Errorf("%s in %s: %w", key, m, err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.blobs[key] = memoryBlob{bytes.Clone(content.Bytes()), time.Now()} // the clone has no spare capacity
	return nil
}

func (m *memory) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	blob, ok := m.blobs[key]
	if !ok {
		return nil, fmt.Errorf("%s in %s: %w", key, m, ErrNotFound)
	}
	return memoryReader{bytes.NewReader(blob.content)}, nil
}

func (m *memory) Delete(ctx context.Context, key string) error {
	if err := errors.Join(checkKey(key), ctx.Err()); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.blobs, key)
	return nil
}

func (m *memory) List(ctx context.Context, prefix string, fn func(Info) error) error {
	if _, err := prefixFolder(prefix); err != nil {
		return err
	}
	var found []Info
	m.mu.Lock()
	for key, blob := range m.blobs {
		if strings.HasPrefix(key, prefix) {
			found = append(found, Info{Key: key, Size: int64(len(blob.content)), Modified: blob.modified})
		}
	}
	m.mu.Unlock()
	for _, info := range found {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := fn(info); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (*memory) IsShared() bool { return false }
func (*memory) String() string { return "memory" }
