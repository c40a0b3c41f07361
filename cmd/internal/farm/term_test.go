// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/pool"
)

func TestAwaitWorkers(t *testing.T) {
	for name, c := range map[string]struct{ listed, answered, want time.Duration }{
		"a late list":                 {time.Second, 0, time.Second},
		"a slow worker":               {0, 2 * time.Second, 2 * time.Second},
		"a worker that never answers": {0, time.Hour, firstContactTimeout},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			awaitWorkers(t.Context(), firstContactTimeout, func() bool { return time.Since(began) >= c.listed }, func() []pool.WorkerState {
				return []pool.WorkerState{{Problem: "connection refused"}, {Live: time.Since(began) >= c.answered}}
			})
			if got := time.Since(began); got != c.want {
				t.Errorf("%s: waited %v, want %v", name, got, c.want)
			}
		})
	}
}

// TestFirstPromptOfATermIsAccepted submits without waiting for the worker.
func TestFirstPromptOfATermIsAccepted(t *testing.T) {
	c := newTestCluster(t)
	c.addWorker()
	c.start("a").submit()
}
