// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sim

import (
	"testing"
	"testing/synctest"
	"time"
)

// Every sleep costs a real process a millisecond, so small copies must share one.
func TestSmallCopiesShareSleeps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, began, sleeps := &link{rate: 100e6}, time.Now(), 0
		for range 1000 { // 10 µs each
			before := time.Now()
			l.move(1000, func(int, int) error { return nil })
			if time.Since(before) > 0 {
				sleeps++
			}
		}
		if took := time.Since(began); sleeps > 20 || took < 10*time.Millisecond-minSleep || took > 10*time.Millisecond {
			t.Errorf("1 MB at 100 MB/s took %v and %d sleeps", took, sleeps)
		}
	})
}
