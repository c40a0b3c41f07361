// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
)

func TestLoadedBytesAreProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 1)
		f, plan := w.forward(s, "r", 0), w.now.Plan
		var reports atomic.Int32
		f.OnProgress = func() { reports.Add(1) }
		w.place(plan, "loading")
		go s.Ask(t.Context(), f)
		synctest.Wait()
		for _, bytes := range []uint64{5, 5, 9, 0, 1} {
			w.mu.Lock()
			w.now.LoadProgress = bytes
			w.mu.Unlock()
			w.place(plan, "loading")
			synctest.Wait()
		}
		if got := reports.Load(); got != 3 {
			t.Errorf("%d reports of progress, want one for each of 3 increases", got)
		}
	})
}
