// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// A member that leads waits for the others so long in all, not for each item.
func TestPatience(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := &inbox{got: map[arrival]uint64{{0, 1}: 10}, changed: make(chan struct{})}
		x := &exchange{box: b, timeout: 3 * time.Second}
		began := time.Now()
		time.AfterFunc(2*time.Second, func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.got[arrival{0, 2}] = 10
			close(b.changed)
			b.changed = make(chan struct{})
		})
		if err := x.Await(t.Context(), 2, 10); err != nil {
			t.Fatal(err)
		}
		if err := x.Await(t.Context(), 3, 10); !errors.Is(err, errSlowLink) || time.Since(began) != 3*time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
		if err := x.Await(t.Context(), 1, 10); err != nil {
			t.Errorf("what is here: %v", err)
		}
	})
}
