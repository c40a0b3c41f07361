// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

func TestRunFromDesktop(t *testing.T) {
	for _, tc := range []struct {
		args, want string
		code       int
		staysOpen  bool
	}{
		{"", "setup", 0, false},
		{"", "setup", 1, true},
		{"agent", "agent", 1, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, closeWindow := context.WithCancel(t.Context())
			ran, code := "", make(chan int, 1)
			go func() {
				code <- runFromDesktop(ctx, &cmdutil.Env{Stderr: io.Discard}, strings.Fields(tc.args), func(_ context.Context, _ *cmdutil.Env, args []string) int {
					ran = strings.Join(args, " ")
					return tc.code
				})
			}()
			synctest.Wait()
			isOpen := len(code) == 0
			closeWindow()
			if got := <-code; got != tc.code || ran != tc.want || isOpen != tc.staysOpen {
				t.Errorf("%+v: ran %q, exit code %d, stays open %v", tc, ran, got, isOpen)
			}
		})
	}
}
