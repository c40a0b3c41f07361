// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"errors"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/placement/cluster"
)

// TestProblemsOfAFile: each has a line, with its place; other errors have one
// line in all.
func TestProblemsOfAFile(t *testing.T) {
	_, err := cluster.Parse("den.yaml", []byte("nodes:\n- name: den\n  nick: 1gbps\n  devices: [{device: rtx309}]\n"))
	want := []string{`den.yaml:3:3: unknown key "nick"; did you mean nic?`, `den.yaml:4:22: the catalogue has no device "rtx309"; did you mean rtx3090?`}
	if diff := cmp.Diff(want, errorLines(cmdutil.UsageError(err))); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([]string{"a; b"}, errorLines(errors.New("a\n b"))); diff != "" {
		t.Error(diff)
	}
}
