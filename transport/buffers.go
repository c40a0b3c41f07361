// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import "sync"

// frameBytes is the longest frame of any carrier.
const frameBytes = ChunkBytes + 1<<10

// chunkPool holds the frame buffers for all connections of a Host. An idle connection thus has none, and the garbage
// collector frees unused ones.
type chunkPool struct{ pool sync.Pool }

// Get returns n bytes with arbitrary content.
func (p *chunkPool) Get(n int) *[]byte {
	b, ok := p.pool.Get().(*[]byte)
	if !ok {
		fresh := make([]byte, frameBytes)
		b = &fresh
	}
	*b = (*b)[:n]
	return b
}

// Put returns a buffer to the pool.
func (p *chunkPool) Put(b *[]byte) {
	if cap(*b) == frameBytes {
		p.pool.Put(b)
	}
}
