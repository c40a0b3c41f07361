// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"encoding/json"
	"testing"
)

// Clients are told how many runs the endpoint keeps open, beside the limits of the routes.
func TestLimitsAsTold(t *testing.T) {
	r := newRig(t)
	var about struct {
		Limits map[string]int64 `json:"limits"`
	}
	if err := json.Unmarshal(r.do("all", "GET", "/v1", nil).body, &about); err != nil {
		t.Fatal(err)
	}
	if runs, forwards := about.Limits["runs"], about.Limits["forwards"]; runs != int64(r.server.cfg.Forwards.MaxRuns()) || forwards != 256 || about.Limits["bundled_inputs"] == 0 || len(about.Limits) != 8 {
		t.Errorf("limits %v", about.Limits)
	}
}
