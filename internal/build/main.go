// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command build writes bin/distorch in a clone, as `make build` does, but needs no make, Unix shell or C compiler:
//
//	go -C ComfyUI/custom_nodes/distorch run ./internal/build
//
// A plain `go build` would use cgo if it finds a compiler, and no syntax for turning that off works in every shell.
// It would also fail in a clone that another user owns. The node pack's tab shows this command, and compares the
// commit in the program's version with the clone's. The command imports only the standard library.
package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
)

func main() {
	if err := run(context.Background(), os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "build:", err)
		os.Exit(1) //nolint:forbidigo // This is main.
	}
}

func run(ctx context.Context, args []string, out io.Writer) error {
	if len(args) > 0 {
		return fmt.Errorf("unexpected argument %q; run the command without arguments", args[0])
	}
	release, err := os.ReadFile("VERSION")
	if err != nil {
		return fmt.Errorf("%w; run the command in the top folder of distorch's clone", err)
	}
	program, err := filepath.Abs(filepath.Join("bin", "distorch"))
	if err != nil {
		return err
	}
	if runtime.GOOS == "windows" {
		program += ".exe"
	}
	version := describeVersion(ctx, strings.TrimSpace(string(release)))
	commitTime := askGit(ctx, "log", "-1", "--no-show-signature", "--format=%ct")
	fmt.Fprintf(out, "Building distorch %s. The first build downloads its libraries, and takes a few minutes.\n", version)

	// On Windows, go build renames a running program before it writes the new one.
	flags := "-s -w -X github.com/distorch/distorch/cmd/internal/setup.commitTime=" + commitTime + " -X main.stamp=" + version
	build := exec.CommandContext(ctx, "go", "build", "-ldflags", flags, "-o", program, "./cmd/distorch")
	build.Env = append(os.Environ(), "CGO_ENABLED=0", "GOWORK=off", "GOFLAGS=-buildvcs=false -trimpath")
	build.Stdout, build.Stderr = out, out
	if err := build.Run(); err != nil {
		return fmt.Errorf("cannot build %s: %w; fix the cause that Go has printed above, and run the command again", program, err)
	}
	fmt.Fprintf(out, "Wrote %s. Restart ComfyUI, and open its distorch tab.\n", program)
	return nil
}

// describeVersion returns the same version as the Makefile: the release alone at its tag, and otherwise with the commit.
func describeVersion(ctx context.Context, release string) string {
	if askGit(ctx, "describe", "--tags", "--exact-match", "--dirty", "--match", "v"+release) == "v"+release {
		return release
	}
	return release + "+" + cmp.Or(askGit(ctx, "describe", "--always", "--exclude=*", "--abbrev=12", "--dirty=.dirty"), "devel")
}

// askGit returns git's output, or "" if git is missing or fails. It names the repository, because git would otherwise
// answer for ComfyUI's own clone if this folder is a plain copy.
func askGit(ctx context.Context, args ...string) string {
	out, err := exec.CommandContext(ctx, "git", append([]string{"--git-dir=.git"}, args...)...).Output()
	if err != nil {
		return ""
	}
	return strings.TrimSpace(string(out))
}
