// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stepcache

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
)

// Pool holds the cache buffers of one stage on one device, and evicts the least recently used.
// The exported fields must be set before the first call.
type Pool struct {
	Session engine.Session
	// Limit is the maximum number of buffers that Trim allows for.
	Limit int
	// Mu guards the buffers. It is the lock that the stage holds while it issues work, so that
	// no buffer is freed between a check and its use.
	Mu *longlock.RWMutex
	// Issued is the last event on the stage's compute queue. An eviction waits for it.
	Issued *atomic.Uint64

	buffers []*Buffer // least recently used first
	// bytes and peak are read without Mu, which a model switch holds for a long time.
	bytes, peak atomic.Int64
}

// Buffer is device memory that may be evicted at any time.
type Buffer struct {
	pool   *Pool
	memory engine.Buffer // nil once evicted
}

// Peak returns the most memory that the pool has held at one time. It does not block.
func (p *Pool) Peak() tensor.Bytes { return tensor.Bytes(p.peak.Load()) }

// Allocate adds a buffer of n bytes. It returns nil if the device has no memory for it.
func (p *Pool) Allocate(n tensor.Bytes) *Buffer {
	memory, err := p.Session.Buffer(n)
	if err != nil {
		return nil
	}
	b := &Buffer{p, memory}
	p.Mu.Lock()
	defer p.Mu.Unlock()
	p.buffers = append(p.buffers, b)
	p.peak.Store(max(p.peak.Load(), p.bytes.Add(int64(memory.Bytes()))))
	return b
}

// Trim evicts the least recently used buffers until one more fits within Limit.
func (p *Pool) Trim() { p.evict(func(i int) bool { return i <= len(p.buffers)-p.Limit }) }

// Clear evicts all buffers. A forward in progress continues without them, or starts again.
func (p *Pool) Clear() { p.evict(func(int) bool { return true }) }

// evict frees the buffers whose index is selected.
func (p *Pool) evict(selected func(i int) bool) {
	if p.bytes.Load() == 0 {
		return
	}
	p.Mu.Lock()
	defer p.Mu.Unlock()
	_ = p.Session.Wait(context.Background(), engine.Event(p.Issued.Load())) // the forward reports this error
	for i, b := range p.buffers {
		if selected(i) {
			n := int64(b.memory.Bytes())
			b.memory.Free()
			b.memory = nil
			p.bytes.Add(-n) // after Free, so that an empty pool implies free memory
		}
	}
	p.buffers = slices.DeleteFunc(p.buffers, func(b *Buffer) bool { return b.memory == nil })
}

// Memory returns the device memory, or nil after an eviction. The caller holds Pool.Mu.
func (b *Buffer) Memory() engine.Buffer { return b.memory }

func (b *Buffer) isEvicted() bool {
	b.pool.Mu.Lock()
	defer b.pool.Mu.Unlock()
	return b.memory == nil
}

// There reports whether the buffer is still cached, and marks it as most recently used.
// b may be nil.
func (b *Buffer) There() bool {
	if b == nil {
		return false
	}
	p := b.pool
	p.Mu.Lock()
	defer p.Mu.Unlock()
	i := slices.Index(p.buffers, b)
	if i >= 0 {
		p.buffers = append(slices.Delete(p.buffers, i, i+1), b)
	}
	return i >= 0
}

// Copy queues a copy of n bytes from offset at of the cache to other, or into the cache if in
// is true. It returns false if b is nil or evicted.
func (b *Buffer) Copy(in bool, at tensor.Bytes, other engine.Buffer, offset, n tensor.Bytes, before engine.Event) (engine.Event, bool) {
	if b == nil {
		return before, false
	}
	p := b.pool
	p.Mu.Lock()
	defer p.Mu.Unlock()
	if b.memory == nil {
		return before, false
	}
	var e engine.Event
	if in {
		e = p.Session.Copy(b.memory, at, other, offset, n, before)
	} else {
		e = p.Session.Copy(other, offset, b.memory, at, n, before)
	}
	p.Issued.Store(uint64(e))
	return e, true
}
