// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package procstat

import (
	"testing"
	"time"
)

func TestParse(t *testing.T) {
	for state, isSuspended := range map[string]bool{"T": true, "t": true, "R": false, "S": false, "D": false} {
		got, err := parse([]byte("7 (a) T (b) " + state + " 1 7 7 0 -1 4194304 900 8 12 3 150 50 4 5 20 0"))
		if want := (Stat{isSuspended, 2 * time.Second, 12}); got != want || err != nil {
			t.Errorf("state %s: got %+v and %v, want %+v", state, got, err, want)
		}
	}
	if _, err := parse([]byte("7 (a) T 1")); err == nil {
		t.Error("a truncated line was accepted")
	}
}
