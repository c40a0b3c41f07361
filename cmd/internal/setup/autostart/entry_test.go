// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package autostart

import "testing"

func TestEnableAndDisable(t *testing.T) {
	isolateEntry(t)
	expect := func(step string, err error, want bool) {
		t.Helper()
		if err != nil || IsEnabled() != want {
			t.Fatalf("%s: error %v, enabled %v", step, err, IsEnabled())
		}
	}
	expect("disable a missing entry", Disable(), false)
	expect("enable", Enable("/my programs/distorch", "setup"), true)
	expect("turn off in the system's settings", turnOffInSettings(), false)
	expect("enable again", Enable("/my programs/distorch", "setup"), true)
	expect("disable", Disable(), false)
}
