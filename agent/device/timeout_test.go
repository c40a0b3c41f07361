// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
)

func TestUnkillableSMIDoesNotBlock(t *testing.T) {
	root := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var starts atomic.Int32
		recovered := make(chan struct{})
		o := Options{Root: root, Run: func(context.Context, string, ...string) ([]byte, error) {
			starts.Add(1)
			<-recovered
			return []byte("NVIDIA GeForce RTX 4070, GPU-aaaa, 00000000:01:00.0"), nil
		}}
		for range 20 {
			if inv := Discover(t.Context(), o); inv.NVIDIA.Fault != FaultSilent || !inv.MayHideGPUs() {
				t.Errorf("a driver that hangs: %+v", inv)
			}
		}
		if n := starts.Load(); n != maxHungCalls {
			t.Errorf("%d processes hang, want %d", n, maxHungCalls)
		}
		close(recovered)
		synctest.Wait()
		if inv := Discover(t.Context(), o); len(inv.GPUs) != 1 {
			t.Errorf("after its recovery: %+v", inv)
		}
	})
}
