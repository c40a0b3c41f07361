// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"testing"
	"time"
)

func TestInUse(t *testing.T) {
	long := time.Now().Add(-2 * time.Hour)
	for name, tc := range map[string]struct {
		run  run
		want bool
	}{
		"between two steps":     {run{deployment: "d", used: time.Now()}, true},
		"in a long forward":     {run{deployment: "d", used: long, active: 1}, true},
		"abandoned":             {run{deployment: "d", used: long, handles: 1}, false},
		"on another deployment": {run{deployment: "e", used: time.Now(), active: 1}, false},
	} {
		s := &Server{runs: map[string]*run{"r": &tc.run}}
		if got := s.InUse("d", time.Hour); got != tc.want {
			t.Errorf("%s: in use is %v, want %v", name, got, tc.want)
		}
	}
}
