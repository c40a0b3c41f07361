// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"testing"

	"github.com/distorch/distorch/coordinator/internal/machines"
)

func TestEqualGPUsHaveDifferentNames(t *testing.T) {
	all := []machines.Device{
		{Name: "cuda:0", Model: "RTX 3090"}, {Name: "cuda:1", Model: "RTX 3090"}, {Name: "cuda:2", Model: "RTX 3060"},
	}
	for i, want := range []string{"RTX 3090 (cuda:0)", "RTX 3090 (cuda:1)", "RTX 3060"} {
		if got := nameDevice(all[i], all); got != want {
			t.Errorf("%s is named %q, want %q", all[i].Name, got, want)
		}
	}
}
