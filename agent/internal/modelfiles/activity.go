// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import "sync"

// activity counts overlapping operations. The zero value is ready.
type activity struct {
	mu    sync.Mutex
	count int
	ended chan struct{} // closed when count returns to 0; nil while it is 0
}

// begin counts an operation until end is called.
func (a *activity) begin() (end func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.count++; a.count == 1 {
		a.ended = make(chan struct{})
	}
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.count--; a.count == 0 {
			close(a.ended)
			a.ended = nil
		}
	}
}

// running returns a channel that is closed when all operations have ended, or nil if none runs.
func (a *activity) running() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ended
}
