// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stepcache is the step cache. It stores step-invariant values, such as the projections
// of a prompt, which are the same in every denoising step of a run. The first forward computes
// them, and later forwards reuse them with bit-identical output.
//
// The cache uses only device memory that nothing else needs, so any buffer may be evicted at any
// time. A Pool owns the buffers of one stage. A Cache finds a run's entries by their inputs.
// Constants and Bindings locate the other values that a forward reads.
//
// The three stage executors import this package: agent/stage, agent/group and agent/ranks. Each
// decides which values to cache and when to compute them.
//
// A stage keeps one set of values for each forward in flight, and at least two. Qwen-Image 2.1 also
// caches the keys and values of references, which take 16 KiB per token and block.
//
// Step-invariant values are derived, not declared. graph.StepInvariants propagates invariance from the
// inputs through all stages. A value is cached if that saves more than one pass over its bytes, and
// if a later step reads it. Cached and uncached parts share the same weights. The cache key is a
// digest of the value's inputs and LoRA strengths, so conditioning may change during a run. The
// price is that later stages hash the values that they receive. A forward whose cached values are
// evicted midway starts again.
package stepcache

import (
	"slices"

	"github.com/distorch/distorch/model/graph/shares"
)

// Key identifies the inputs that cached values were computed from.
type Key struct {
	Digest [32]byte    // of the conditioning and the step-invariant inputs
	Tokens shares.Span // of a sequence-parallel member; otherwise zero
	// RedundantKeys is set if such a member runs the head for the tokens of others as well.
	RedundantKeys bool
}

// Entry holds the cached values for one key. L tells the executor where each value lies.
type Entry[L any] struct {
	Layout  L
	Buffers []*Buffer // one for each device
	Filled  bool      // an earlier forward has computed all values
	Broken  bool      // a buffer was evicted during a forward
	key     Key
}

// MarkFilled records that a forward has computed all values. e may be nil.
func (e *Entry[L]) MarkFilled() {
	if e != nil && !e.Broken {
		e.Filled = true
	}
}

// Cache holds the entries of one run. Only the run's forwards use it, one at a time. The zero
// value is an empty cache.
type Cache[L any] struct{ entries []*Entry[L] }

// Find returns the entry for a key and marks it as recently used, or returns nil. It forgets
// the entries that have lost a buffer.
func (c *Cache[L]) Find(key Key) *Entry[L] {
	c.entries = slices.DeleteFunc(c.entries, func(e *Entry[L]) bool {
		return e.Broken || slices.ContainsFunc(e.Buffers, (*Buffer).isEvicted)
	})
	for _, e := range c.entries {
		if e.key == key {
			for _, b := range e.Buffers {
				b.There() // the forward notices an eviction that happens from here on
			}
			return e
		}
	}
	return nil
}

// Add returns a new, unfilled entry. It returns nil if one of the buffers is nil.
func (c *Cache[L]) Add(key Key, layout L, buffers ...*Buffer) *Entry[L] {
	if slices.Contains(buffers, nil) {
		return nil
	}
	e := &Entry[L]{Layout: layout, Buffers: buffers, key: key}
	c.entries = append(c.entries, e)
	return e
}

// Free evicts the buffers of all entries.
func (c *Cache[L]) Free() {
	for _, e := range c.entries {
		for _, b := range e.Buffers {
			b.pool.evict(func(i int) bool { return b.pool.buffers[i] == b })
		}
	}
	c.entries = nil
}
