// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/placement/cluster"
)

// Run executes one command line and returns the exit code.
func Run(ctx context.Context, env *cmdutil.Env, args []string) int {
	root := NewRoot(env)
	root.SetArgs(args)
	root.SetIn(env.Stdin)
	root.SetOut(env.Stdout)
	root.SetErr(env.Stderr)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return cmdutil.ExitOK
	}
	if cause := context.Cause(ctx); cmdutil.IsInterrupt(cause) {
		err = cause
	}
	for _, line := range errorLines(err) {
		fmt.Fprintf(env.Stderr, "distorch: %s\n", line)
	}
	if shown, ok := errors.AsType[interface {
		error
		Picture() string
	}](err); ok {
		for line := range strings.SplitSeq(shown.Picture(), "\n") {
			fmt.Fprintf(env.Stderr, "  %s\n", line)
		}
	}
	return cmdutil.ExitCode(err)
}

// errorLines are what is shown of an error: one line, or one for each problem of
// a cluster file, which names its place in the file.
func errorLines(err error) []string {
	if file, ok := errors.AsType[*cluster.Error](err); ok {
		return strings.Split(file.Error(), "\n")
	}
	return []string{cmdutil.OneLine(err)}
}
