// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"testing"
	"time"
)

func TestDays(t *testing.T) {
	for text, want := range map[string]time.Duration{"30d": 720 * time.Hour, "0.5d": 12 * time.Hour, "36h": 36 * time.Hour, "250ms": 250 * time.Millisecond} {
		var d Days
		if err := d.Set(text); err != nil || time.Duration(d) != want {
			t.Errorf("%q is %s, %v; want %s", text, &d, err, want)
		}
	}
	for _, text := range []string{"", "d", "30", "NaNd", "1e9d", "d30"} {
		var d Days
		if err := d.Set(text); err == nil {
			t.Errorf("%q is %s", text, &d)
		}
	}
}
