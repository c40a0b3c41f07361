// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command testsum runs `go test` with the given arguments. It prints one line per package and the
// output of failed tests, and ends with the slowest packages, the skipped tests and the failures.
//
//	testsum [FLAGS] [PACKAGES]
//	testsum -binaries DIR [FLAGS] -- PACKAGES
//
// The second form keeps the test binaries in DIR, so that the next run links only those that have
// changed. Its packages must be listed one by one.
//
// The Makefile's test targets run it. It imports only the standard library.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"slices"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	passed, err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "testsum:", err)
	}
	if !passed {
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, out io.Writer) (passed bool, err error) {
	all, err := invocations(args)
	if err != nil {
		return false, err
	}
	s := newSummary(out)
	for _, one := range all {
		err = errors.Join(err, goTest(ctx, one, s))
	}
	s.failed = err != nil // a package that does not build may leave no event
	s.close()
	return s.passed(), err
}

// goTest runs `go test` once and adds its events to s.
func goTest(ctx context.Context, args []string, s *summary) error {
	cmd := exec.CommandContext(ctx, "go", append([]string{"test", "-json"}, args...)...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start go test: %w", err)
	}
	return errors.Join(s.read(events, slices.Contains(args, "-race")), cmd.Wait())
}
