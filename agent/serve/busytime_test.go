// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestBusyClocksCountRunningForwardsWithoutWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var clocks busyClocks
		expect := func(device string, want time.Duration) {
			t.Helper()
			if got := clocks.read(device); got != want {
				t.Errorf("%s was busy for %v, want %v", device, got, want)
			}
		}
		stop := clocks.start("cuda:0", "cuda:1")
		time.Sleep(4 * time.Second)
		expect("cuda:1", 4*time.Second)
		stop(2 * time.Second) // the forward spent half of its time waiting
		time.Sleep(time.Minute)
		stop = clocks.start("cuda:0")
		time.Sleep(4 * time.Second)
		stop(0)
		expect("cuda:0", 6*time.Second)
		expect("cuda:1", 4*time.Second)
		expect("cpu", 0)
	})
}
