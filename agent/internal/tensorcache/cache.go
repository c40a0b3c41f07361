// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package tensorcache keeps tensors of model files in spare RAM. Merging a LoRA overwrites the weights on
// the device, so another strength or another LoRA needs the original weights again.
//
// The cache occupies only the unused part of the node's RAM account, and shrinks before an allocation
// takes that part. Plans therefore count it as free memory. It also shrinks when other programs need RAM.
//
// A load does not wait for the page faults of the cache's memory, which can take longer than reading the file. Its
// tensors of local files are read again in the background, usually from the page cache.
//
// Only the agent imports this package.
package tensorcache

import (
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/model/tensor"
)

// availableDivisor gives the part of the machine's RAM that the cache leaves available: a quarter.
const availableDivisor = 4

// negligibleBytes is the size below which shrinking would not help other programs.
const negligibleBytes = 64 * tensor.MiB

// Cache holds tensors of several files. It is safe for concurrent use.
type Cache struct {
	account *engine.Account
	readRAM func() (device.Memory, error)
	floor   tensor.Bytes // negligibleBytes; the account may still take it

	hasMisses chan struct{} // holds a token when Backfill has work

	mu    sync.Mutex
	files []*cachedFile // the most recently opened last
	size  tensor.Bytes
}

// cachedFile holds tensors of one version of a file.
type cachedFile struct {
	id      string
	version modelfiles.Version
	entries map[string]*entry // by tensor
	missed  *backfill         // nil if Backfill has nothing to add
}

// entry is one tensor. Its first user fills it, and its last one frees it.
type entry struct {
	data   []byte
	users  int           // reads in progress, plus one until it is evicted; guarded by Cache.mu
	filled chan struct{} // closed when data or err is valid
	err    error
}

// New returns an empty cache in the unused memory of an account. If account is nil, nothing is cached.
// readRAM returns the state of the machine's memory.
func New(account *engine.Account, readRAM func() (device.Memory, error)) *Cache {
	c := &Cache{account: account, readRAM: readRAM, floor: negligibleBytes, hasMisses: make(chan struct{}, 1)}
	if account != nil {
		account.OnTake(c.Shrink)
	}
	return c
}

// Bytes returns the size of the cached tensors.
func (c *Cache) Bytes() tensor.Bytes {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.size
}

// Shrink evicts tensors as far as the account or the machine is short of memory.
func (c *Cache) Shrink() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.size > 0 {
		c.evictTo(c.capacity(), c.files)
	}
}

// Drop evicts the files whose ids meet a condition. Their open readers cache nothing more.
func (c *Cache) Drop(isUnwanted func(id string) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dropLocked(func(f *cachedFile) bool { return isUnwanted(f.id) })
}

// Clear drops all files.
func (c *Cache) Clear() { c.Drop(func(string) bool { return true }) }

func (c *Cache) dropLocked(isUnwanted func(*cachedFile) bool) {
	c.files = slices.DeleteFunc(c.files, func(f *cachedFile) bool {
		if !isUnwanted(f) {
			return false
		}
		c.evictTo(0, []*cachedFile{f})
		return true
	})
}

// capacity returns the size that the cache may have now. It needs c.mu.
func (c *Cache) capacity() tensor.Bytes {
	ram, err := c.readRAM()
	if err != nil || c.account == nil {
		return 0
	}
	n := max(c.size+ram.Available-ram.Total/availableDivisor, c.floor)
	if used, _, limit := c.account.Use(); limit > 0 {
		return min(n, limit-used)
	}
	return n
}

// evictTo evicts tensors of the given files, in their order, until the cache has at most size bytes. It
// needs c.mu.
func (c *Cache) evictTo(size tensor.Bytes, files []*cachedFile) {
	for _, f := range files {
		for name, e := range f.entries {
			if c.size <= size {
				return
			}
			delete(f.entries, name)
			c.size -= tensor.Bytes(len(e.data))
			e.release()
		}
	}
}

// release ends one use. It needs Cache.mu.
func (e *entry) release() {
	if e.users--; e.users == 0 && len(e.data) >= minMappedBytes {
		unmapMemory(e.data)
	}
}

// use returns the tensors of a version of a file, and drops its other versions.
func (c *Cache) use(id string, version modelfiles.Version) *cachedFile {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.dropLocked(func(f *cachedFile) bool { return f.id == id && !f.version.Same(version) })
	f := &cachedFile{id: id, entries: map[string]*entry{}}
	if i := slices.IndexFunc(c.files, func(f *cachedFile) bool { return f.id == id }); i >= 0 {
		f = c.files[i]
		c.files = slices.Delete(c.files, i, i+1)
	}
	f.version, c.files = version, append(c.files, f)
	return f
}

// minMappedBytes is the size from which a tensor is outside the Go heap. The garbage collector would
// free it late, and let as much garbage accumulate as the cache is large.
const minMappedBytes = 64 << 10

// acquire returns a tensor's entry, which the caller must release, or nil if it is not cached. With
// mayAdd it adds an entry if memory allows, and the caller must fill it. A file never evicts its own
// tensors, because a load that reads more than fits would then find none of them again.
func (c *Cache) acquire(f *cachedFile, name string, size tensor.Bytes, mayAdd bool) (e *entry, isNew bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e = f.entries[name]; e != nil {
		e.users++
		return e, false
	}
	i := slices.Index(c.files, f)
	if !mayAdd || i < 0 {
		return nil, false
	}
	others := c.capacity() - size
	if c.evictTo(others, c.files[:i]); c.size > others {
		return nil, false
	}
	e = &entry{users: 2, filled: make(chan struct{})}
	if size < minMappedBytes {
		e.data = make([]byte, size)
	} else if e.data = mapMemory(int(size)); e.data == nil {
		return nil, false
	}
	f.entries[name], c.size = e, c.size+size
	return e, true
}

// finish ends a read of an entry. A file that could not be read is dropped.
func (c *Cache) finish(f *cachedFile, e *entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e.release(); e.err != nil {
		c.dropLocked(func(other *cachedFile) bool { return other == f })
	}
}
