// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
)

// enterModule changes to a small module with distorch's layout, which does not compile with cgo.
func enterModule(t *testing.T) {
	folder := filepath.Join(t.TempDir(), "我的 节点")
	err := os.CopyFS(folder, fstest.MapFS{
		"VERSION":              {Data: []byte("1.2.3\n")},
		"go.mod":               {Data: []byte("module example.com/small\n")},
		"cmd/distorch/main.go": {Data: []byte("package main\nvar stamp string\nfunc main() { print(stamp) }\n")},
		"cmd/distorch/cgo.go":  {Data: []byte("//go:build cgo\n\npackage main\nvar _ = needsCompiler\n")},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(folder)
	t.Setenv("GIT_CONFIG_GLOBAL", os.DevNull)
}

func execute(t *testing.T, program string, args ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %v: %v\n%s", program, args, err, out)
	}
	return strings.TrimSpace(string(out))
}

// commitFolder makes a repository of a folder, and returns its abbreviated commit.
func commitFolder(t *testing.T, folder string) string {
	execute(t, "git", "-C", folder, "init")
	execute(t, "git", "-C", folder, "add", ".")
	execute(t, "git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "first")
	return execute(t, "git", "-C", folder, "rev-parse", "HEAD")[:12]
}

func TestBuildIgnoresTheUsersSettings(t *testing.T) {
	enterModule(t)
	commit := commitFolder(t, ".")
	t.Setenv("CGO_ENABLED", "1")
	t.Setenv("GOFLAGS", "-race")
	if err := run(t.Context(), nil, nil, t.Output()); err != nil {
		t.Fatal(err)
	}
	if got := execute(t, filepath.Join("bin", "distorch")); got != "1.2.3+"+commit {
		t.Errorf("the program has the version %q at the commit %s", got, commit)
	}
}

// comfyui/setup/building/progress.py reads this output.
func TestBuildForTab(t *testing.T) {
	enterModule(t)
	args := []string{"-tab"}
	if err := run(t.Context(), args, strings.NewReader(""), io.Discard); err == nil {
		t.Error("the build has continued after the end of its standard input")
	}
	if left, _ := os.ReadDir("bin"); len(left) > 0 {
		t.Errorf("a cancelled build has left %v", left)
	}

	// Go's cache must lack the package.
	source := fmt.Sprintf("package main\nfunc main() { print(%q) }\n", rand.Text())
	if err := os.WriteFile("cmd/distorch/main.go", []byte(source), 0o600); err != nil {
		t.Fatal(err)
	}
	in, tab := io.Pipe()
	defer tab.Close()
	var out strings.Builder
	if err := run(t.Context(), args, in, &out); err != nil {
		t.Fatal(err)
	}
	want := regexp.MustCompile(`^Building distorch .*\nCompiling [1-9]\d* packages\.\n(\S+\n)*example.com/small/cmd/distorch\nWrote `)
	if !want.MatchString(out.String()) {
		t.Errorf("the output is:\n%s", &out)
	}
	if written, _ := os.ReadDir("bin"); len(written) != 1 {
		t.Errorf("bin has %v, want only the program", written)
	}
}

func TestVersions(t *testing.T) {
	enterModule(t)
	expect := func(state, want string) {
		t.Helper()
		if got := describeVersion(t.Context(), "1.2.3"); got != want {
			t.Errorf("%s: got %s, want %s", state, got, want)
		}
	}
	commitFolder(t, "..")
	expect("a copy inside another clone", "1.2.3+devel")
	commit := commitFolder(t, ".")
	execute(t, "git", "tag", "v1.2.3-beta.1")
	expect("another tag", "1.2.3+"+commit)
	execute(t, "git", "tag", "v1.2.3")
	expect("the release's tag", "1.2.3")
	execute(t, "git", "rm", "go.mod")
	expect("a changed file", "1.2.3+"+commit+".dirty")
	t.Setenv("PATH", "")
	expect("without git", "1.2.3+devel")
}

func TestErrorsNameTheFix(t *testing.T) {
	enterModule(t)
	expect := func(want string, args ...string) {
		t.Helper()
		if err := run(t.Context(), args, nil, io.Discard); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	expect("without arguments", "windows")
	if err := os.RemoveAll("cmd"); err != nil {
		t.Fatal(err)
	}
	expect("run the command again")
	t.Chdir("..")
	expect("top folder")
}
