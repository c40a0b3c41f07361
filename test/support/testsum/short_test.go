// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build unix

package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestShortOmitsOnlyListedTests(t *testing.T) {
	script, _ := filepath.Abs("short.sh")
	t.Chdir(t.TempDir())
	check := func(flag, want string) {
		t.Helper()
		out, err := exec.Command("sh", script, "echo", flag).Output()
		if got := strings.TrimSpace(string(out)); err != nil || got != flag+want {
			t.Errorf("got %q and %v, want %q", got, err, flag+want)
		}
	}
	check("-test.v", "")
	os.WriteFile("long_tests.txt", []byte("# Comment\n\nTestA/b\nTestC\n"), 0o644)
	check("-test.v", " -test.skip=^$|^TestA$/^b$|^TestC$")
	check("-test.skip=X", " -test.skip=X|^TestA$/^b$|^TestC$")
}
