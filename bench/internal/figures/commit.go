// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"context"
	"os/exec"
	"strings"
)

// FindCommit returns the commit that is checked out at root, or "" if git cannot name one. It appends
// " with local changes" if a tracked file differs from that commit. Pages and DataFile do not count, because
// recording a run changes them.
func FindCommit(ctx context.Context, root string) string {
	runGit := func(args ...string) (string, error) {
		output, err := exec.CommandContext(ctx, "git", append([]string{"-C", root}, args...)...).Output()
		return strings.TrimSpace(string(output)), err
	}
	commit, err := runGit("rev-parse", "--short=8", "HEAD")
	if err != nil {
		return ""
	}
	changes, err := runGit("status", "--porcelain", "--untracked-files=no", "--", ".", ":!*.md", ":!"+DataFile)
	if err != nil {
		return ""
	}
	if changes != "" {
		return commit + " with local changes"
	}
	return commit
}
