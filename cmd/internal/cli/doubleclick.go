// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// runFromDesktop runs a command line that Windows Explorer started. A double-click has no arguments, and
// opens the setup page. Its console closes with the process, so after an error it waits until ctx ends.
func runFromDesktop(ctx context.Context, env *cmdutil.Env, args []string, run func(context.Context, *cmdutil.Env, []string) int) int {
	if len(args) > 0 {
		return run(ctx, env, args)
	}
	code := run(ctx, env, []string{"setup"})
	if code != cmdutil.ExitOK {
		fmt.Fprintln(env.Stderr, "You can close this window.")
		<-ctx.Done()
	}
	return code
}
