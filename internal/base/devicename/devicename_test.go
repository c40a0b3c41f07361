// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package devicename

import "testing"

func TestCheck(t *testing.T) {
	for name, isValid := range map[string]bool{
		"den": true, "den/cuda:1": true, "den/mps": true,
		"den/": false, "/cuda:1": false, "den/cuda/1": false, "den/ cuda:1": false, "den/cuda:1\r": false,
	} {
		if err := Check(name); (err == nil) != isValid {
			t.Errorf("Check(%q) = %v", name, err)
		}
	}
}

func TestExcludes(t *testing.T) {
	for _, tc := range []struct {
		entry, device string
		want          bool
	}{
		{"den", "cuda:1", true},
		{"den/cuda:1", "cuda:1", true},
		{"id/cuda:1", "cuda:1", true},
		{"den/cuda:1", "cuda:10", false},
		{"attic/cuda:1", "cuda:1", false},
		{"den/cuda:1", "cpu", true},
		{"attic/cuda:1", "cpu", false},
		{"den/cpu", "cuda:1", false},
	} {
		if got := (List{tc.entry}).Excludes("id", "den", tc.device); got != tc.want {
			t.Errorf("%s excludes den/%s: %v, want %v", tc.entry, tc.device, got, tc.want)
		}
	}
}
