// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"cmp"
	"slices"
	"sync"
	"unsafe"
)

// Memory is where buffers come from that peers of the same host may look at: what is
// written from them, or read out of a region in them, is copied once, by the peer, from
// there to where it belongs. Other buffers cost a copy more. A peer to which any part of
// a buffer goes may look at all of that buffer, never change it. The zero value is ready;
// it serves any number of Hosts.
type Memory struct {
	mu    sync.RWMutex
	areas []*area // by address
}

// area is one buffer.
type area struct {
	data  []byte
	fd    int // of the memory's file, to be read
	unmap func()

	mu    sync.Mutex
	gone  []func() // told before the file is closed
	times []uint8  // that each huge page's bytes were passed by reference, up to 2
}

func (a *area) at() uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(a.data))) }

// smallestArea is worth a file of its own.
const smallestArea = 256 << 10

// Alloc gives n zeroed, 64-byte aligned bytes. free takes them back: nothing may use them
// any more.
func (m *Memory) Alloc(n int) (buf []byte, free func(), err error) {
	if m == nil || n < smallestArea {
		return Alloc(n)
	}
	a, err := newArea(n)
	if err != nil { // this system shares no memory, or the process has too many files
		return Alloc(n)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	i, _ := m.find(a.at())
	m.areas = slices.Insert(m.areas, i, a)
	var once sync.Once
	return a.data[:n:n], func() { once.Do(func() { m.remove(a) }) }, nil
}

// find needs the mutex.
func (m *Memory) find(at uintptr) (int, bool) {
	return slices.BinarySearchFunc(m.areas, at, func(a *area, at uintptr) int { return cmp.Compare(a.at(), at) })
}

func (m *Memory) remove(a *area) {
	m.mu.Lock()
	i, _ := m.find(a.at())
	m.areas = slices.Delete(m.areas, i, i+1)
	m.mu.Unlock()
	a.mu.Lock()
	gone := a.gone
	a.mu.Unlock()
	for _, f := range gone {
		f()
	}
	a.end()
}

// of is the area that p lies in, and where; nil for other memory.
func (m *Memory) of(p []byte) (*area, uint64) {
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
	if skip := uint64(at - a.at()); skip+uint64(len(p)) <= uint64(len(a.data)) {
		return a, skip
	}
	return nil, 0
}

// ahead is how much of what a WRITE sends next lies in one area. It needs the link's mutex.
func (m *Memory) ahead(t *transfer) uint64 {
	if m == nil {
		return 0
	}
	skip := t.taken
	for _, p := range t.src {
		if skip < uint64(len(p)) {
			if a, _ := m.of(p); a == nil {
				return 0
			}
			return uint64(len(p)) - skip
		}
		skip -= uint64(len(p))
	}
	return 0
}
