// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stopwatch

import (
	"crypto/sha256"
	"testing"
	"testing/synctest"
	"time"
)

func TestShortWorkTakesTime(t *testing.T) {
	data := make([]byte, 64<<10)
	for range 100 {
		watch := Start()
		sha256.Sum256(data)
		if d := watch.Elapsed(); d <= 0 {
			t.Fatalf("hashing 64 KiB took %v", d)
		}
	}
}

func TestVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		watch := Start()
		time.Sleep(time.Hour)
		if d := watch.Elapsed(); d != time.Hour {
			t.Errorf("a virtual hour took %v", d)
		}
	})
}
