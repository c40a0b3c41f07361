// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"bytes"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// RAMPool deduplicates the weights that the members of a group hold in one node's RAM. Each member loads a launch
// into a buffer of its own. If the pool has a buffer with the same bytes, the member frees its own and uses that one.
// Pooled buffers are reference-counted and never written. The zero value is an empty pool, and is safe for concurrent use.
type RAMPool struct {
	mu      sync.Mutex
	entries map[poolKey]*poolEntry
}

// poolKey identifies a launch of a group.
type poolKey struct {
	group  string
	launch int
}

// poolEntry is a buffer with the number of its handles. RAMPool.mu guards key and handles.
type poolEntry struct {
	buffer  engine.Buffer
	owner   engine.Session // which has allocated it
	key     poolKey
	handles int
}

// pooledBuffer is one stage's handle of a poolEntry.
type pooledBuffer struct {
	engine.Buffer
	pool  *RAMPool
	entry *poolEntry
	once  sync.Once
}

// Unwrap returns the engine's own buffer.
func (b *pooledBuffer) Unwrap() engine.Buffer { return b.Buffer }

// Free releases the handle, and frees the buffer with its last handle.
func (b *pooledBuffer) Free() {
	b.once.Do(func() {
		b.pool.mu.Lock()
		b.entry.handles--
		isLast := b.entry.handles == 0
		if isLast {
			b.pool.unlist(b.entry)
		}
		b.pool.mu.Unlock()
		if isLast {
			b.Buffer.Free()
		}
	})
}

// unlist removes an entry, unless another one has replaced it. The caller holds mu.
func (p *RAMPool) unlist(e *poolEntry) {
	if p.entries[e.key] == e {
		delete(p.entries, e.key)
	}
}

// acquire returns a handle of the pooled buffer for a key. If there is none, it adds own to the pool, and isOwn is
// true. The handle then replaces own.
func (p *RAMPool) acquire(key poolKey, own engine.Buffer, session engine.Session) (handle *pooledBuffer, isOwn bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// Another session of the same device has failed, and its buffers are lost.
	if e := p.entries[key]; e != nil && e.owner.Device().ID != session.Device().ID {
		e.handles++
		return &pooledBuffer{Buffer: e.buffer, pool: p, entry: e}, false
	}
	handle, wasPooled := own.(*pooledBuffer) // by the stage's previous plan
	if !wasPooled {
		handle = &pooledBuffer{Buffer: own, pool: p, entry: &poolEntry{buffer: own, owner: session, handles: 1}}
	}
	if p.unlist(handle.entry); p.entries == nil {
		p.entries = map[poolKey]*poolEntry{}
	}
	handle.entry.key, p.entries[key] = key, handle.entry
	return handle, true
}

// shareInRAM replaces the buffer of loaded launch i by the pooled one, if the launch is offloaded to RAM.
func (st *Stage) shareInRAM(i int) {
	l := &st.launches[i]
	if st.cfg.RAMPool == nil || l.rest.Kind != offload.RAM {
		return
	}
	l.resident = st.deduplicate(i, l.resident)
}

// deduplicate takes a filled host buffer of launch i, and returns the one to use in its place.
func (st *Stage) deduplicate(i int, own engine.Buffer) engine.Buffer {
	handle, isOwn := st.cfg.RAMPool.acquire(poolKey{st.cfg.Group, i}, own, st.session)
	switch {
	case isOwn:
		return handle
	case st.hasSameWeights(&st.launches[i], own.Host(), handle.Host()):
		own.Free()
		return handle
	}
	handle.Free() // Different GPUs may pack weights differently.
	return own
}

// isInPool reports whether a member already holds launch i in RAM.
func (st *Stage) isInPool(i int) bool {
	p := st.cfg.RAMPool
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.entries[poolKey{st.cfg.Group, i}] != nil
}

// hasSameWeights reports whether two copies of a launch are equal. It ignores the gaps between weights.
func (st *Stage) hasSameWeights(l *launch, own, theirs []byte) bool {
	locate, isPlaced := st.weightOffsets(l)
	if !isPlaced || len(own) != len(theirs) {
		return bytes.Equal(own, theirs)
	}
	for i := range l.weights {
		if at, n := locate(i); !bytes.Equal(own[at:at+n], theirs[at:at+n]) {
			return false
		}
	}
	return true
}

// pooledBytes returns the size of the weights that the stage has yet to load into RAM, and that other members already
// hold there.
func (st *Stage) pooledBytes() (n tensor.Bytes) {
	p := st.cfg.RAMPool
	if p == nil {
		return 0
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := range st.launches {
		l := &st.launches[i]
		isInTier := func(t offload.Tier) bool {
			return t.Kind == offload.RAM && t.FirstBlock <= l.Block && l.Block < t.FirstBlock+t.Blocks
		}
		if e := p.entries[poolKey{st.cfg.Group, i}]; e != nil && l.resident == nil && slices.ContainsFunc(st.cfg.Tiers, isInTier) {
			n += e.buffer.Bytes()
		}
	}
	return n
}

// isPooled reports whether other stages may read a buffer, so that it must not be overwritten.
func isPooled(b engine.Buffer) bool {
	_, ok := b.(*pooledBuffer)
	return ok
}

// freeBorrowedRAM releases the pooled buffers that other devices have allocated. The next stage must not take them over,
// because they are lost if that device has failed. No work may use them any more.
func (st *Stage) freeBorrowedRAM() {
	for i := range st.launches {
		for _, b := range []*engine.Buffer{&st.launches[i].resident, &st.launches[i].ramCopy} {
			if handle, ok := (*b).(*pooledBuffer); ok && handle.entry.owner != st.session {
				handle.Free()
				*b = nil
			}
		}
	}
}
