// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backoff

import (
	"testing"
	"time"
)

func TestNext(t *testing.T) {
	var got time.Duration
	for _, seconds := range []time.Duration{30, 60, 120, 240, 480, 600, 600} {
		if got = Next(got); got != seconds*time.Second {
			t.Fatalf("got %v, want %v", got, seconds*time.Second)
		}
	}
}
