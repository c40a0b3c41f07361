// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command build writes bin/distorch in a clone, as `make build` does, but needs no make, Unix shell or C compiler:
//
//	go -C ComfyUI/custom_nodes/distorch run ./internal/build
//
// A plain `go build` would use cgo if it finds a compiler, and no syntax for turning that off works in every shell.
// It would also fail in a clone that another user owns. The command imports only the standard library.
//
// The node pack's button Set up distorch runs it with the flag -tab, and with the Go that toolchain.json pins. It then
// prints its progress, which comfyui/setup/building/progress.py reads, and it ends when its standard input closes.
// The tab compares the commit in the program's version with the clone's.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
)

func main() {
	if err := run(context.Background(), os.Args[1:], os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "build:", err)
		os.Exit(1) //nolint:forbidigo // This is main.
	}
}

func run(ctx context.Context, args []string, in io.Reader, out io.Writer) error {
	isForTab := slices.Equal(args, []string{"-tab"})
	if len(args) > 0 && !isForTab {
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

	part := program + ".part-" + strconv.Itoa(os.Getpid())
	defer os.Remove(part)
	flags := []string{"-o", part, "-ldflags", "-s -w -X github.com/distorch/distorch/cmd/internal/setup.commitTime=" + commitTime + " -X main.stamp=" + version}
	if isForTab {
		err = buildForTab(ctx, in, out, flags)
	} else {
		err = runGo(ctx, out, out, "build", flags...)
	}
	if err != nil {
		return fmt.Errorf("cannot build %s: %w; fix the cause that Go has printed above, and run the command again", program, err)
	}
	if err := replaceProgram(part, program); err != nil {
		return fmt.Errorf("%w; close the programs that use this file, and try again", err)
	}
	fmt.Fprintf(out, "Wrote %s. Restart ComfyUI, and open its distorch tab.\n", program)
	return nil
}

// buildForTab prints the number of packages that Go's cache lacks, and then their names. The end of in cancels it.
func buildForTab(ctx context.Context, in io.Reader, out io.Writer, flags []string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		_, _ = io.Copy(io.Discard, in) // An error is an end too.
		cancel()
	}()
	// This downloads the libraries. They are in the clone, which the user could not delete without -modcacherw.
	var stale strings.Builder
	if err := runGo(ctx, &stale, out, "list", "-modcacherw", "-deps", "-f", "{{if .Stale}}{{.ImportPath}}{{end}}"); err != nil {
		return err
	}
	fmt.Fprintf(out, "Compiling %d packages.\n", len(strings.Fields(stale.String())))
	return runGo(ctx, out, out, "build", append(flags, "-v")...)
}

// runGo runs a command of Go on the program's main package.
func runGo(ctx context.Context, stdout, stderr io.Writer, command string, flags ...string) error {
	cmd := exec.CommandContext(ctx, "go", slices.Concat([]string{command}, flags, []string{"./cmd/distorch"})...)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOWORK=off", "GOFLAGS=-buildvcs=false -trimpath")
	cmd.Stdout, cmd.Stderr = stdout, stderr
	return cmd.Run()
}

// replaceProgram renames part to program once it is on the disk, so that a half-written program never runs.
func replaceProgram(part, program string) error {
	file, err := os.OpenFile(part, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	if err := errors.Join(file.Sync(), file.Close()); err != nil {
		return err
	}
	err = os.Rename(part, program)
	if err == nil || runtime.GOOS != "windows" {
		return err
	}
	// Windows can rename a running program, but cannot replace it.
	old := program + "~"
	if os.Rename(program, old) != nil {
		return err
	}
	if err := os.Rename(part, program); err != nil {
		return errors.Join(err, os.Rename(old, program))
	}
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
