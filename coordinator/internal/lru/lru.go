// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package lru is an in-memory cache that evicts the least recently used (LRU) values. It adds types,
// a lock and a limit in bytes to the cache of github.com/hashicorp/golang-lru.
//
// Packages coordinator and web import it.
package lru

import (
	"cmp"
	"math"
	"sync"

	"github.com/hashicorp/golang-lru/simplelru"
)

// Cache holds values by key. It is safe for concurrent use.
type Cache[K comparable, V any] struct {
	maxBytes int

	mu      sync.Mutex
	entries *simplelru.LRU // of entry[V]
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
	c.entries, err = simplelru.NewLRU(cmp.Or(maxEntries, math.MaxInt), func(_, removed any) { c.bytes -= removed.(entry[V]).bytes })
	if err != nil {
		panic(err) // maxEntries is negative
	}
	return c
}

// Get returns the value of a key and marks it as used.
func (c *Cache[K, V]) Get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	found, _ := c.entries.Get(key)
	e, ok := found.(entry[V])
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
