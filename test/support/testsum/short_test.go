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
	t.Setenv("LONG_TESTS", "")
	check("-test.v", "")
	os.WriteFile("long_tests.txt", []byte("# Comment\n\nTestA/b\nTestC\n"), 0o644)
	check("-test.v", " -test.skip=^$|^TestA$/^b$|^TestC$")
	check("-test.skip=X", " -test.skip=X|^TestA$/^b$|^TestC$")
	os.WriteFile("more.txt", []byte("TestD\n"), 0o644)
	t.Setenv("LONG_TESTS", "long_tests.txt missing.txt more.txt")
	check("-test.v", " -test.skip=^$|^TestA$/^b$|^TestC$|^TestD$")
}
