// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"testing"

	"github.com/distorch/distorch/placement/planner"
)

func TestRequestOfRecordedModelHasNoSize(t *testing.T) {
	const want = "the recorded size, 20 steps, without guidance (CFG 1)"
	if got := (planner.Request{Steps: 20}).String(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
