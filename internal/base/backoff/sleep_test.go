// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backoff

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestRetryDoublesUpToMax(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := Retry{First: time.Second, Max: 5 * time.Second}
		for range 2 {
			for _, seconds := range []time.Duration{1, 2, 4, 5, 5} {
				began := time.Now()
				if !r.Wait(t.Context()) || time.Since(began) != seconds*time.Second {
					t.Fatalf("waited %v, want %v", time.Since(began), seconds*time.Second)
				}
			}
			r.Reset()
		}
	})
}

func TestSleepEndsWithItsContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		if Sleep(ctx, time.Hour) || time.Since(began) != time.Second {
			t.Errorf("slept %v, want false after 1s", time.Since(began))
		}
	})
}
