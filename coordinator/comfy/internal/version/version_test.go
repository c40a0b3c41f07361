// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package version

import (
	"testing"
)

func TestReleases(t *testing.T) {
	for text, want := range map[string]Release{
		"0.3.64": 3_064, "v0.33.0": 33_000, "0.27": 27_000, "1.2.3-rc1": 1_002_003, "": Newest, "unknown": Newest,
	} {
		if got := Parse(text); got != want {
			t.Errorf("%q is %d, want %d", text, got, want)
		}
	}
}
