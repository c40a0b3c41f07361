// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package longlock

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// Readers share the lock, a writer has it alone, and nobody overtakes a waiting writer.
func TestOrderInVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m RWMutex
		var wg sync.WaitGroup
		start := time.Now()
		for i, c := range []struct {
			write bool
			after time.Duration
		}{{false, 0}, {false, 0}, {true, time.Second}, {true, 2 * time.Second}, {false, 3 * time.Second}, {false, 3 * time.Second}} {
			lock, unlock := m.RLock, m.RUnlock
			if c.write {
				lock, unlock = m.Lock, m.Unlock
			}
			wg.Go(func() {
				lock()
				defer unlock()
				if waited := time.Since(start); waited != c.after {
					t.Errorf("caller %d waited %v, want %v", i, waited, c.after)
				}
				time.Sleep(time.Second)
			})
			synctest.Wait()
		}
		wg.Wait()
	})
}
