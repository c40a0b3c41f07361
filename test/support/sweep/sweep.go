// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sweep lets the short suite run a randomised test on fewer seeds. Only tests import it.
package sweep

import "testing"

// Seeds returns how many seeds a test must run: all, or short if long_tests.txt lists its subtest all_seeds.
func Seeds(t *testing.T, short, all int) int {
	t.Helper()
	seeds := short
	t.Run("all seeds", func(*testing.T) { seeds = all })
	return seeds
}
