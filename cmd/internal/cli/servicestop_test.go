// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cli

import (
	"context"
	"os"
	"syscall"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

func TestServiceStopDrains(t *testing.T) {
	for _, isDaemon := range []bool{true, false} {
		stop, request := context.WithCancel(t.Context())
		env := &cmdutil.Env{}
		runUntilStopped(stop, env, func(ctx context.Context) int {
			var drain <-chan struct{}
			if isDaemon {
				drain = env.EnableDrain()
			}
			request()
			select {
			case <-drain:
			case <-ctx.Done():
			}
			if cancelled := ctx.Err() != nil; cancelled == isDaemon {
				t.Errorf("daemon %v: cancelled %v", isDaemon, cancelled)
			}
			return 0
		})
	}
}

func TestSecondSIGTERMEndsOnlyAnUnsupervisedDrain(t *testing.T) {
	for isSupervised, want := range map[bool]os.Signal{false: syscall.SIGTERM, true: os.Interrupt} {
		env, signals := &cmdutil.Env{}, make(chan os.Signal, 3)
		env.EnableDrain()
		signals <- syscall.SIGTERM
		signals <- syscall.SIGTERM
		signals <- os.Interrupt
		if got := awaitInterrupt(signals, env, isSupervised); got != want || env.DisableDrain() {
			t.Errorf("supervised %v: cancelled by %v, want a drain and then %v", isSupervised, got, want)
		}
	}
}
