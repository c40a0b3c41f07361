// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"cmp"
	"slices"
	"sync"
	"unsafe"
)

// Memory allocates buffers that peers on the same host can map. A transfer from such a buffer needs one copy, which
// the peer makes. Other buffers need two. A peer that receives any part of a buffer can read all of it, but cannot
// change it. The zero value is ready to use, and can serve several Hosts.
type Memory struct {
	mu    sync.RWMutex
	areas []*area // by address
}

// area is one buffer of a Memory.
type area struct {
	data  []byte
	fd    int // read-only descriptor of the memory's file
	unmap func()

	mu        sync.Mutex
	onFree    []func() // called before the file is closed
	refCounts []uint8  // how often each huge page was passed by reference, up to 2
}

func (a *area) address() uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(a.data))) }

// minAreaBytes is the smallest buffer that is worth a separate file.
const minAreaBytes = 256 << 10

// Alloc returns n zeroed, 64-byte aligned bytes. free releases them, and they must no longer be in use.
func (m *Memory) Alloc(n int) (buf []byte, free func(), err error) {
	if m == nil || n < minAreaBytes {
		return Alloc(n)
	}
	a, err := newArea(n)
	if err != nil { // this system shares no memory, or the process has too many files
		return Alloc(n)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	i, _ := m.find(a.address())
	m.areas = slices.Insert(m.areas, i, a)
	var once sync.Once
	return a.data[:n:n], func() { once.Do(func() { m.remove(a) }) }, nil
}

// find searches the areas for a start address. It needs the mutex.
func (m *Memory) find(at uintptr) (int, bool) {
	return slices.BinarySearchFunc(m.areas, at, func(a *area, at uintptr) int { return cmp.Compare(a.address(), at) })
}

func (m *Memory) remove(a *area) {
	m.mu.Lock()
	i, _ := m.find(a.address())
	m.areas = slices.Delete(m.areas, i, i+1)
	m.mu.Unlock()
	a.mu.Lock()
	gone := a.onFree
	a.mu.Unlock()
	for _, f := range gone {
		f()
	}
	a.end()
}

// areaOf returns the area that contains p, and p's offset in it. It returns nil for other memory.
func (m *Memory) areaOf(p []byte) (*area, uint64) {
	if m == nil || len(p) == 0 {
		return nil, 0
	}
	at := uintptr(unsafe.Pointer(unsafe.SliceData(p)))
	m.mu.RLock()
	defer m.mu.RUnlock()
	i, found := m.find(at)
	if !found {
		i--
	}
	if i < 0 {
		return nil, 0
	}
	a := m.areas[i]
	if skip := uint64(at - a.address()); skip+uint64(len(p)) <= uint64(len(a.data)) {
		return a, skip
	}
	return nil, 0
}

// contiguousBytes returns how many of a WRITE's next bytes are contiguous in one area. It needs the link's mutex.
func (m *Memory) contiguousBytes(t *transfer) uint64 {
	if m == nil {
		return 0
	}
	skip := t.issued
	for _, p := range t.src {
		if skip < uint64(len(p)) {
			if a, _ := m.areaOf(p); a == nil {
				return 0
			}
			return uint64(len(p)) - skip
		}
		skip -= uint64(len(p))
	}
	return 0
}
