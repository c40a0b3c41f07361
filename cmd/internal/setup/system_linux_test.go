// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"os"
	"testing"
)

// With the claim, a removal would delete the entry that another data directory creates later.
func TestFailedLoginEntryIsNotClaimed(t *testing.T) {
	s := newLocalSystem(t)
	t.Setenv("XDG_CONFIG_HOME", os.DevNull)
	requireEqual(t, "failed", s.setStartAtLogin(true) != nil, true)
	requireEqual(t, "claim after the failure", exists(s.folder(), loginClaim), false)
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	requireEqual(t, "error", s.setStartAtLogin(true), nil)
	requireEqual(t, "claim", exists(s.folder(), loginClaim), true)
}
