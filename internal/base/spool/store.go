// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package spool holds the results of forwards between their arrival at a coordinator and their
// delivery to a client. A result stays in memory if the memory budget allows it, and otherwise goes
// to a temporary file. Request bodies are counted against the same budget.
//
// The coordinator's endpoint, its HTTPS server and the relay between coordinators import it. It
// must not import the transport or the wire types. A Store owns the budget and the folder.
package spool

import (
	"fmt"
	"math"
	"os"
	"sync"

	"github.com/distorch/distorch/internal/base/diskspace"
)

const (
	// resultFraction is the inverse of the part of the budget that results may use. The rest remains
	// for requests, which cannot move to disk.
	resultFraction = 4
	// diskReserve is the free space, in bytes, that results leave for etcd, which shares the disk.
	diskReserve = 256 << 20
)

// Store is a memory budget, and a folder for the results that exceed it. It is safe for concurrent
// use. A nil Store has no limit and keeps all results in memory.
type Store struct {
	dir       string
	limit     int64
	diskSpace func(dir string) (free, total int64, err error)

	mu        sync.Mutex
	requests  int64 // bytes reserved for request bodies
	usage     Usage
	unwritten int64 // bytes that open files will still grow by
}

// Usage is the size of the results that a Store holds, in bytes.
type Usage struct{ Memory, Disk int64 }

// Open returns a Store with a memory budget in bytes. It deletes dir, which may contain the files
// of a process that was killed, and creates it again for the first file.
func Open(dir string, memoryBytes int64) (*Store, error) {
	if err := os.RemoveAll(dir); err != nil {
		return nil, fmt.Errorf("delete old results: %w", err)
	}
	return &Store{dir: dir, limit: memoryBytes, diskSpace: diskspace.Read}, nil
}

// Reserve counts n bytes of a request body until Release. It returns false if they exceed the
// budget.
func (s *Store) Reserve(n int64) bool {
	if s == nil {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.requests+s.usage.Memory+n > s.limit {
		return false
	}
	s.requests += n
	return true
}

// Release returns bytes that Reserve has counted.
func (s *Store) Release(n int64) {
	s.update(func() { s.requests -= n })
}

// Usage returns the size of the open buffers.
func (s *Store) Usage() (u Usage) {
	s.update(func() { u = s.usage })
	return u
}

// update calls f with the lock held, unless the Store is nil.
func (s *Store) update(f func()) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// Create returns a buffer for a result of size bytes. The caller must close it. An error is a
// *DiskError.
func (s *Store) Create(size int64) (*Buffer, error) {
	b, fits := &Buffer{store: s, size: size, references: 1}, true
	s.update(func() {
		after := s.usage.Memory + size
		if fits = after <= s.limit/resultFraction && after+s.requests <= s.limit; fits {
			s.usage.Memory = after
		}
	})
	if fits {
		b.memory = make([]byte, size)
		return b, nil
	}
	if err := s.createFile(b); err != nil {
		return nil, &DiskError{s.dir, size, err}
	}
	return b, nil
}

// createFile gives a buffer its file, if the disk has space for it and for the other open files.
func (s *Store) createFile(b *Buffer) error {
	if err := os.MkdirAll(s.dir, 0o700); err != nil {
		return err
	}
	free, total, err := s.diskSpace(s.dir)
	if err != nil || total == 0 { // the system does not report it, so only a write can fail
		free = math.MaxInt64
	}
	s.update(func() {
		if free = max(free-s.unwritten-diskReserve, 0); b.size <= free {
			s.unwritten, s.usage.Disk, b.unwritten = s.unwritten+b.size, s.usage.Disk+b.size, b.size
		}
	})
	if b.size > free {
		return fmt.Errorf("only %d bytes are available", free)
	}
	if b.file, err = os.CreateTemp(s.dir, "result-"); err != nil {
		s.update(func() { s.unwritten, s.usage.Disk = s.unwritten-b.size, s.usage.Disk-b.size })
	}
	return err
}

// DiskError reports that a result could not be written to disk.
type DiskError struct {
	Dir  string
	Size int64 // of the result, in bytes
	Err  error
}

func (e *DiskError) Error() string {
	return fmt.Sprintf("the coordinator cannot store a result of %d bytes in %s: %v; free space on that disk, or make a smaller image or a shorter video", e.Size, e.Dir, e.Err)
}

func (e *DiskError) Unwrap() error { return e.Err }
