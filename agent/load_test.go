// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"errors"
	"fmt"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/store"
)

func TestRefusedGraphIsNotTheDevicesFault(t *testing.T) {
	o := failure(&deviceError{"cpu", fmt.Errorf("segment head: %w", engine.ErrRefused)})
	if !o.Refused || o.Device != "" {
		t.Errorf("it reports %v", o)
	}
}

// TestFailure: a node that no other gives a model's files says which, not that a file of its
// own changed.
func TestFailure(t *testing.T) {
	err := fmt.Errorf("stage 0 of a: %w", errors.Join(&weights.NobodyError{Model: "m", Why: errors.New("node b: it cannot be reached")}))
	o := failure(err)
	if id, ok := store.CopiedID(o.File); !ok || id != "m" || o.Message != "stage 0 of a: no node can send its weights now: node b: it cannot be reached" {
		t.Errorf("it reports %v", o)
	}
}
