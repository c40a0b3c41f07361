// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/procstat"
)

// TestWatchdog runs 20 minutes of checks. The watchdog has no clock, so a machine's sleep between two
// checks cannot change a result.
func TestWatchdog(t *testing.T) {
	type process func(at time.Duration) procstat.Stat
	using := func(cores float64, isSuspended bool) process {
		return func(at time.Duration) procstat.Stat {
			return procstat.Stat{IsSuspended: isSuspended, CPU: time.Minute + scaled(at, cores).Truncate(10*time.Millisecond)}
		}
	}
	swapping := func(at time.Duration) procstat.Stat { return procstat.Stat{PageIns: uint64(at / (10 * time.Second))} }
	const never = time.Hour
	for name, c := range map[string]struct {
		work        string
		process     process // nil: the system does not report it
		answerEvery time.Duration
		want        error
		within      time.Duration
	}{
		"frozen while idle":      {"", using(0, true), never, engine.ErrWorkerFrozen, 4 * time.Second},
		"frozen on the CPU":      {"cpu", using(0, true), never, engine.ErrWorkerFrozen, 4 * time.Second},
		"frozen on a GPU":        {"gpu", using(0, true), never, engine.ErrWorkerFrozen, 4 * time.Second},
		"long kernel":            {"cpu", using(1, false), time.Second, nil, 0},
		"import holds the GIL":   {"compile", using(1, false), 5 * time.Minute, nil, 0},
		"overloaded":             {"cpu", using(0.01, false), 2 * time.Minute, nil, 0},
		"not scheduled for 50 s": {"", using(0, false), 50 * time.Second, nil, 0},
		"throttled by signals":   {"cpu", using(0.02, true), time.Minute, nil, 0},
		"swapping":               {"cpu", swapping, 5 * time.Minute, nil, 0},
		"unknown and slow":       {"", nil, 50 * time.Second, nil, 0},
		"unknown and mute":       {"", nil, never, engine.ErrHung, time.Minute},
		"deadlock on the CPU":    {"cpu", using(0.0005, false), time.Second, engine.ErrHung, 63 * time.Second},
		"spinning on a hung GPU": {"gpu", using(1, false), time.Second, engine.ErrHung, 61 * time.Second},
		"spinning in a request":  {"", using(1, false), never, engine.ErrHung, answerTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			s := &session{device: engine.Device{Unified: c.work == "cpu"}}
			if c.work == "compile" {
				s.compiling.Add(1)
			} else if c.work != "" {
				s.waiting[computing] = []pending{{budget: leastBudget}}
			}
			w := &worker{cfg: Config{Patience: 1}, sessions: map[uint32]*session{1: s}}
			var at, longestStall time.Duration
			var err error
			for err == nil && at < 20*time.Minute {
				if at += checkInterval; at%c.answerEvery == 0 {
					w.liveness.recordAnswer()
				}
				err = w.inspect(func() (procstat.Stat, error) {
					if c.process == nil {
						return procstat.Stat{}, errors.ErrUnsupported
					}
					return c.process(at), nil
				})
				longestStall = max(longestStall, s.stalledFor)
			}
			if !errors.Is(err, c.want) || err != nil && at > c.within {
				t.Errorf("got %v after %v, want %v within %v", err, at, c.want, c.within)
			}
			if c.want == nil && c.work != "" && longestStall > 15*time.Second {
				t.Errorf("it showed no progress for %v", longestStall)
			}
			if c.work == "gpu" && s.Progress() > 0 {
				t.Error("CPU time counted as the progress of a GPU")
			}
		})
	}
}

func TestFrozenWorkerIsDescribedOnce(t *testing.T) {
	err := fmt.Errorf("%w: %w", ErrWorkerLost, (&liveness{suspended: suspendedTimeout}).failure(1))
	const want = "torch worker: its process is frozen by a signal, a debugger or another program"
	if err.Error() != want || !errors.Is(err, engine.ErrLost) {
		t.Errorf("got %q, want an engine.ErrLost with the text %q", err, want)
	}
}
