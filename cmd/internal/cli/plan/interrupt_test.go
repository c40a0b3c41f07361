// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"context"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// interruptedContext ends as by Ctrl-C once it has been checked some times, and so in the middle of a search.
type interruptedContext struct {
	context.Context
	cancel context.CancelCauseFunc
	checks atomic.Int32
}

func (c *interruptedContext) Err() error {
	if c.checks.Add(1) == 5 {
		c.cancel(cmdutil.InterruptedError{Signal: os.Interrupt})
	}
	return c.Context.Err()
}

func TestInterruptEndsEveryKindOfPlan(t *testing.T) {
	t.Parallel()
	for _, flags := range []string{
		"--model chroma --objective pair",
		"--model chroma --explain -o json",
		"--model wan2.2",
		"--model wan2.1-causal-1.3b --stream",
	} {
		ctx := &interruptedContext{}
		ctx.Context, ctx.cancel = context.WithCancelCause(t.Context())
		var stdout, stderr strings.Builder
		env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: &stdout, Stderr: &stderr}
		code := cli.Run(ctx, env, strings.Fields("plan --cluster examples/clusters/lab-64-nodes.yaml "+flags))
		if code != cmdutil.ExitInterrupted || stdout.Len() > 0 {
			t.Errorf("%s: exit code %d, with the output %q and the error %q", flags, code, &stdout, &stderr)
		}
	}
}
