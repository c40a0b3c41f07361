// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package figures

import (
	"os/exec"
	"strings"
	"testing"
)

func TestFindCommitMarksChangedCodeOnly(t *testing.T) {
	root := newRepository(t)
	runGit := func(args ...string) string {
		t.Helper()
		identity := []string{"-C", root, "-c", "user.name=test", "-c", "user.email=test@example.com"}
		output, err := exec.CommandContext(t.Context(), "git", append(identity, args...)...).Output()
		if err != nil {
			t.Fatalf("git %v: %v", args, err)
		}
		return strings.TrimSpace(string(output))
	}
	requireCommit := func(when, want string) {
		t.Helper()
		if got := FindCommit(t.Context(), root); got != want {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}

	runGit("init")
	requireCommit("before the first commit", "")

	writeFile(t, root, "main.go", "package main\n")
	runGit("add", ".")
	runGit("commit", "--no-gpg-sign", "--no-verify", "-m", "first")
	commit := runGit("rev-parse", "HEAD")[:8]
	for _, name := range []string{DataFile, SummaryPage, ReadmePage, "untracked.log"} {
		writeFile(t, root, name, "changed\n")
	}
	requireCommit("after recording a run", commit)

	writeFile(t, root, "main.go", "package other\n")
	requireCommit("after changing the code", commit+" with local changes")
}
