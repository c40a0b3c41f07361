// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/transport/identity"
)

func TestAgentStartsWhileItsLockIsProbed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, log := &config.Config{DataDir: t.TempDir()}, slog.New(slog.DiscardHandler)
		dir, _ := identity.OpenDir(cfg.DataDir)
		probe, err := lockComponents(dir, componentAgent)
		if err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(200*time.Millisecond, func() { unlock(probe) })
		first, err := openProcess(t.Context(), &cmdutil.Env{}, cfg, log, componentCoordinator, componentAgent)
		if err != nil {
			t.Fatal(err)
		}
		defer unlock(first.locks)
		if _, err := openProcess(t.Context(), &cmdutil.Env{}, cfg, log, componentAgent); !errors.As(err, new(*inUseError)) {
			t.Errorf("a second agent got %v", err)
		}
	})
}
