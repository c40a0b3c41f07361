// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// buffer is memory of a session's device, or of the host.
type buffer struct {
	session *session
	id      uint64 // in its session's worker
	account *engine.Account
	size    atomic.Int64
	host    *shared // nil for memory that the host does not see
	empty   bool
	once    sync.Once

	mu sync.Mutex
	// mappings holds the buffer in its session's worker, and then in other workers that have used it.
	mappings []mapping
}

// mapping is a buffer as one worker has it.
type mapping struct {
	session *session
	id      uint64
	pinned  tensor.Bytes // that count in the budget
}

// memoryKind says where a buffer is allocated.
type memoryKind int

const (
	deviceMemory memoryKind = iota
	pinnedRAM               // as far as the budget allows
	pageableRAM
)

// IsPinned reports whether the buffer is page-locked RAM.
func (b *buffer) IsPinned() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.mappings) > 0 && b.mappings[0].pinned > 0
}

// Bytes is the size; 0 once freed.
func (b *buffer) Bytes() tensor.Bytes { return tensor.Bytes(b.size.Load()) }

// Host is the memory where the host sees it.
func (b *buffer) Host() []byte {
	if b.Bytes() == 0 && b.empty {
		return []byte{}
	}
	if b.host == nil {
		return nil
	}
	return b.host.data
}

// Free gives the memory back; it may be called more than once.
func (b *buffer) Free() {
	b.once.Do(func() {
		n := b.Bytes()
		b.size.Store(0)
		b.empty = false
		b.unplace()
		b.account.Give(n)
		b.session.release()
	})
}

// unplace frees the buffer in all workers and in this process.
func (b *buffer) unplace() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range b.mappings {
		_ = m.session.worker.send(map[string]any{"op": "free", "b": m.id}, nil) // a lost worker has freed it
		m.session.engine.pins.give(m.pinned)
	}
	b.mappings = nil
	if h := b.host; h != nil {
		b.host = nil
		_ = h.close()
	}
}

// Buffer takes memory of the device.
func (s *session) Buffer(n tensor.Bytes) (engine.Buffer, error) {
	if s.device.Unified {
		return s.allocate(n, s.account, pageableRAM)
	}
	return s.allocate(n, s.account, deviceMemory)
}

// HostBuffer takes memory that the device copies from and to.
func (s *session) HostBuffer(n tensor.Bytes) (engine.Buffer, error) {
	return s.allocate(n, s.host, pinnedRAM)
}

// PageableBuffer implements engine.Pinner.
func (s *session) PageableBuffer(n tensor.Bytes) (engine.Buffer, error) {
	return s.allocate(n, s.host, pageableRAM)
}

func (s *session) allocate(n tensor.Bytes, account *engine.Account, kind memoryKind) (_ engine.Buffer, err error) {
	if err := account.Take(n); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			account.Give(n)
		}
	}()
	b := &buffer{session: s, account: account, empty: n == 0 && kind != deviceMemory}
	b.size.Store(int64(n))
	if n > 0 {
		if err := s.place(b, kind); err != nil {
			return nil, err
		}
	}
	s.hold()
	return b, nil
}

// place makes the worker take a buffer's memory.
func (s *session) place(b *buffer, kind memoryKind) (err error) {
	if err := s.usable(); err != nil {
		return err
	}
	if kind != deviceMemory {
		if b.host, err = newShared(b.Bytes()); err != nil {
			return fmt.Errorf("%w: %w", engine.ErrNoMemory, err)
		}
	}
	b.id, err = b.mapIn(s, kind == pinnedRAM)
	if b.host != nil && !s.engine.split.Load() { // otherwise another worker may map it later
		err = errors.Join(err, b.host.handed())
	}
	if err != nil {
		b.unplace()
	}
	return err
}

// mapIn returns the buffer's id in a session's worker. That worker allocates or maps it on first use.
func (b *buffer) mapIn(s *session, pin bool) (id uint64, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range b.mappings {
		if m.session == s {
			return m.id, nil
		}
	}
	n, m := b.Bytes(), mapping{session: s, id: s.worker.buffers.Add(1)}
	pin = pin && s.canPin() && s.engine.pins.take(n)
	msg := map[string]any{"op": "alloc", "s": s.id, "b": m.id, "n": int64(n), "kind": "device"}
	if b.host != nil {
		msg["kind"], msg["pin"] = "host", pin
		b.host.describe(msg)
	}
	a, err := s.worker.ask(context.Background(), msg, b.host)
	switch {
	case pin && err != nil:
		s.engine.pins.give(n)
	case pin && !a.Pinned:
		s.reportRefusal(n)
	case pin:
		m.pinned = n
	}
	if err != nil {
		return 0, fmt.Errorf("%v on %s: %w", n, s.device.ID, err)
	}
	b.mappings = append(b.mappings, m)
	return m.id, nil
}

// unwrap returns this engine's buffer inside eb, or nil.
func unwrap(eb engine.Buffer) *buffer {
	for {
		w, wrapped := eb.(interface{ Unwrap() engine.Buffer })
		if !wrapped {
			b, _ := eb.(*buffer)
			return b
		}
		eb = w.Unwrap()
	}
}

// window is buffer b checked to hold n bytes at offset, as the worker names it.
func (s *session) window(eb engine.Buffer, offset, n tensor.Bytes, what string) ([2]int64, error) {
	b := unwrap(eb)
	if b == nil {
		if n == 0 {
			return [2]int64{}, nil
		}
		return [2]int64{}, fmt.Errorf("%s: no buffer of this engine given", what)
	}
	size := b.Bytes()
	if offset < 0 || n < 0 || offset > size || n > size-offset {
		return [2]int64{}, fmt.Errorf("%s: %v at %d in a buffer of %d bytes", what, n, int64(offset), int64(size))
	}
	switch {
	case b.session.worker == s.worker:
		return [2]int64{int64(b.id), int64(offset)}, nil
	case !s.isPeer(b.session):
		return [2]int64{}, fmt.Errorf("%s: %w: the buffer is of another worker", what, ErrWorkerLost)
	case size == 0:
		return [2]int64{}, nil
	case b.host == nil:
		return [2]int64{}, fmt.Errorf("%s: the buffer is on %s, not on %s", what, b.session.device.ID, s.device.ID)
	}
	id, err := b.mapIn(s, b.IsPinned())
	return [2]int64{int64(id), int64(offset)}, err
}

// expansion is what the device needs beside buffers to expand stored weights:
// counted when first needed, kept as long as any buffer of the session is in
// use, so that a run never fails for want of it.
type expansion struct {
	mu      sync.Mutex
	taken   tensor.Bytes
	holders int
}

// HeldExpansion implements engine.ExpansionHolder.
func (s *session) HeldExpansion() tensor.Bytes {
	s.expand.mu.Lock()
	defer s.expand.mu.Unlock()
	return s.expand.taken
}

func (s *session) hold() {
	s.expand.mu.Lock()
	defer s.expand.mu.Unlock()
	s.expand.holders++
}

func (s *session) release() {
	s.expand.mu.Lock()
	defer s.expand.mu.Unlock()
	if s.expand.holders--; s.expand.holders == 0 {
		s.account.Give(s.expand.taken)
		s.expand.taken = 0
	}
}

// need counts n bytes for expanding.
func (s *session) need(n tensor.Bytes) error {
	s.expand.mu.Lock()
	defer s.expand.mu.Unlock()
	if n <= s.expand.taken {
		return nil
	}
	if err := s.account.Take(n - s.expand.taken); err != nil {
		return fmt.Errorf("memory to dequantise weights: %w", err)
	}
	s.expand.taken = n
	return nil
}
