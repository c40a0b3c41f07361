// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package awake keeps the machine from sleeping while a process works, and from throttling that process. The
// display may still turn off.
//
// The agent, the PyTorch engine and the commands' wiring import it.
package awake

import (
	"context"
	"log/slog"
	"time"
)

const (
	pollInterval = 5 * time.Second
	// releaseDelay bridges the gaps between the prompts of a queue.
	releaseDelay = 30 * time.Second
)

// While prevents sleep whenever isWorking reports true, until ctx ends. If the system refuses, it logs one
// warning and tries again at the next period of work.
func While(ctx context.Context, isWorking func() bool, log *slog.Logger) {
	inhibitWhile(ctx, isWorking, inhibitSleep, log)
}

func inhibitWhile(ctx context.Context, isWorking func() bool, inhibit func(context.Context) (func(), error), log *slog.Logger) {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	wait := func() bool {
		select {
		case <-tick.C:
			return true
		case <-ctx.Done():
			return false
		}
	}
	for level := slog.LevelWarn; wait(); {
		if !isWorking() {
			continue
		}
		release, err := inhibit(ctx)
		if err != nil && ctx.Err() == nil {
			log.Log(ctx, level, "cannot keep this machine awake while it works; turn off sleep in its power settings, or set keep_awake to false", "error", err)
			level = slog.LevelDebug
		}
		for worked := time.Now(); time.Since(worked) < releaseDelay && wait(); {
			if isWorking() {
				worked = time.Now()
			}
		}
		if err == nil {
			release()
		}
	}
}
