// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package lru is an in-memory cache that evicts the least recently used (LRU) values. It adds
// a lock and a limit in bytes to the cache of github.com/hashicorp/golang-lru/v2.
//
// Packages coordinator and web import it.
package lru

import (
	"cmp"
	"math"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

// Cache holds values by key. It is safe for concurrent use.
type Cache[K comparable, V any] struct {
	maxBytes int

	mu      sync.Mutex
	entries *simplelru.LRU[K, entry[V]]
	bytes   int
}

type entry[V any] struct {
	value V
	bytes int
}

// New returns an empty cache. If maxEntries is 0, only maxBytes limits it.
func New[K comparable, V any](maxEntries, maxBytes int) *Cache[K, V] {
	c := &Cache[K, V]{maxBytes: maxBytes}
	var err error
	c.entries, err = simplelru.NewLRU(cmp.Or(maxEntries, math.MaxInt), func(_ K, removed entry[V]) { c.bytes -= removed.bytes })
	if err != nil {
		panic(err) // maxEntries is negative
	}
	return c
}

// Get returns the value of a key and marks it as used.
func (c *Cache[K, V]) Get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e, ok := c.entries.Get(key)
	return e.value, ok
}

// Add sets the value of a key, and evicts other values until the cache is within its limits. The new
// value stays even if it exceeds maxBytes alone.
func (c *Cache[K, V]) Add(key K, value V, bytes int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries.Remove(key)
	c.entries.Add(key, entry[V]{value, bytes})
	c.bytes += bytes
	for c.bytes > c.maxBytes && c.entries.Len() > 1 {
		c.entries.RemoveOldest()
	}
}
