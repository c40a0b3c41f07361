// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"context"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// TestMain runs the tests in the repository's root, where the documented commands are typed.
func TestMain(m *testing.M) {
	if err := os.Chdir("../../../.."); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	debug.SetGCPercent(800) // the solver allocates quickly and keeps little
	os.Exit(m.Run())
}

// result is the exit code and the output of a command.
type result struct {
	code           int
	stdout, stderr string
}

// results maps a command line to a function that runs it once.
var results sync.Map

// offline runs a command that needs no coordinator. Results are cached, because several pages
// show the same plan.
func offline(args ...string) result {
	run, _ := results.LoadOrStore(strings.Join(args, "\x00"), sync.OnceValue(func() result {
		var stdout, stderr strings.Builder
		code := cli.Run(context.Background(), &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: &stdout, Stderr: &stderr}, args)
		return result{code, stdout.String(), stderr.String()}
	}))
	return run.(func() result)()
}
