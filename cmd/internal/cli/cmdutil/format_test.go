// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestSince(t *testing.T) {
	now := time.Date(2026, 3, 2, 10, 0, 0, 0, time.UTC)
	for want, at := range map[string]time.Time{
		" since 09:58": now.Add(-2 * time.Minute), " since 1 Mar 22:00": now.Add(-12 * time.Hour), " since 24 Dec 2025": time.Date(2025, 12, 24, 8, 0, 0, 0, time.UTC), "": time.Unix(0, 0),
	} {
		if got := Since(at.Unix(), now); got != want {
			t.Errorf("%v: %q, want %q", at, got, want)
		}
	}
}

func TestFew(t *testing.T) {
	for n, want := range map[int]string{0: "", 3: "a a a", 4: "a a a and 1 more", 20: "a a a and 17 more"} {
		if got := strings.Join(FirstFew(slices.Repeat([]string{"a"}, n)), " "); got != want {
			t.Errorf("%d: %q, want %q", n, got, want)
		}
	}
}
