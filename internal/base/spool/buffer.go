// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package spool

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
)

// Buffer holds one result, in memory or in a file. It is reference-counted and safe for concurrent
// use. Its memory belongs to the garbage collector, so a write that outlasts Close does no harm.
type Buffer struct {
	store  *Store
	size   int64
	memory []byte   // nil if the result is in a file
	file   *os.File // nil if the result is in memory

	mu         sync.Mutex
	references int
	unwritten  int64 // its part of Store.unwritten
}

// chunks holds the scratch memory through which bytes reach a file.
var chunks = sync.Pool{New: func() any { return new([]byte) }}

// Fill lets fill write the n bytes at an offset. Calls for disjoint ranges may run concurrently. It
// returns the error of fill, or a *DiskError.
func (b *Buffer) Fill(offset int64, n int, fill func([]byte) error) error {
	if offset < 0 || n < 0 || int64(n) > b.size-offset {
		return fmt.Errorf("%d bytes at offset %d exceed a result of %d bytes", n, offset, b.size)
	}
	if b.file == nil {
		return fill(b.memory[offset:][:n])
	}
	chunk := chunks.Get().(*[]byte)
	defer chunks.Put(chunk)
	*chunk = slices.Grow((*chunk)[:0], n)[:n]
	if err := fill(*chunk); err != nil {
		return err
	}
	if _, err := b.file.WriteAt(*chunk, offset); err != nil {
		return &DiskError{b.store.dir, b.size, err}
	}
	b.countWritten(int64(n))
	return nil
}

// countWritten records that the disk's free space now reflects up to n more bytes of the file.
func (b *Buffer) countWritten(n int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	n = min(n, b.unwritten)
	b.unwritten -= n
	b.store.update(func() { b.store.unwritten -= n })
}

// Bytes returns the result if it is in memory, and nil if it is in a file.
func (b *Buffer) Bytes() []byte { return b.memory }

// ReaderAt returns a reader that is valid until the last Close.
func (b *Buffer) ReaderAt() io.ReaderAt {
	if b.file == nil {
		return bytes.NewReader(b.memory)
	}
	return b.file
}

// Retain adds a reference, which needs its own Close.
func (b *Buffer) Retain() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.references++
}

// Close drops a reference. The last one returns the memory to the budget, or deletes the file. It
// does nothing on a nil Buffer.
func (b *Buffer) Close() {
	if b == nil {
		return
	}
	b.mu.Lock()
	b.references--
	isLast := b.references == 0
	b.mu.Unlock()
	switch s := b.store; {
	case !isLast:
	case b.file == nil:
		s.update(func() { s.usage.Memory -= b.size })
	default:
		b.countWritten(b.size)
		go b.deleteFile() // deleting gigabytes can take seconds, and event loops call Close
	}
}

// deleteFile ignores errors, because the next Open deletes a file that remains.
func (b *Buffer) deleteFile() {
	_ = b.file.Close()
	_ = os.Remove(b.file.Name())
	b.store.update(func() { b.store.usage.Disk -= b.size })
}
