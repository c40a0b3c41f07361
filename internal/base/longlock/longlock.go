// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package longlock provides a lock that may be held while waiting for a device or a timer.
//
// Waiting for a sync.Mutex stops the virtual clock of testing/synctest, so a simulated test
// hangs if the holder needs time to pass. Waiting for this lock does not stop the clock.
//
// Any package may import it. It imports only the standard library.
package longlock

import "sync"

// RWMutex is a reader/writer lock that is granted in order of arrival (a ticket lock).
// The zero value is unlocked.
type RWMutex struct {
	mu            sync.Mutex
	changed       sync.Cond
	next, serving uint64 // tickets
	holders       int    // number of readers, or -1 for a writer
}

// Lock locks m for writing.
func (m *RWMutex) Lock() { m.acquire(-1) }

// Unlock undoes Lock.
func (m *RWMutex) Unlock() { m.release(-1) }

// RLock locks m for reading.
func (m *RWMutex) RLock() { m.acquire(1) }

// RUnlock undoes RLock.
func (m *RWMutex) RUnlock() { m.release(1) }

// TryRLock locks m for reading if that needs no waiting, and reports whether it did.
func (m *RWMutex) TryRLock() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.next != m.serving || m.holders < 0 {
		return false
	}
	m.holders++
	return true
}

func (m *RWMutex) acquire(weight int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.changed.L == nil {
		m.changed.L = &m.mu
	}
	ticket := m.next
	m.next++
	for ticket != m.serving || m.holders < 0 || weight < 0 && m.holders > 0 {
		m.changed.Wait()
	}
	m.serving++
	m.holders += weight
	m.changed.Broadcast()
}

func (m *RWMutex) release(weight int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.holders -= weight
	m.changed.Broadcast()
}
