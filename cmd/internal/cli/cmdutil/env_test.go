// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"testing"
)

// TestStays: SIGTERM has a machine that runs drained, and ends one that joins again.
func TestStays(t *testing.T) {
	env := &Env{}
	first := env.EnableDrain()
	if !env.DisableDrain() || env.RequestDrain() {
		t.Error("SIGTERM would drain a machine that does not run")
	}
	select {
	case <-first:
		t.Error("a machine was told to end that nobody told")
	default:
	}
	second := env.EnableDrain()
	if !env.RequestDrain() || env.DisableDrain() {
		t.Error("a machine that was told to end would join again")
	}
	<-second
}
