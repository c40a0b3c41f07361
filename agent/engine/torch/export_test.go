// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"time"

	"github.com/distorch/distorch/agent/engine"
)

// PID is the process of the worker that an engine runs.
func PID(ctx context.Context, e *Engine) (int, error) {
	w, err := e.running(ctx)
	if err != nil {
		return 0, err
	}
	return w.cmd.Process.Pid, nil
}

// AwaitAbandonedStart returns the process of the common worker that a cancelled call has left, or 0.
func AwaitAbandonedStart(e *Engine) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	s := e.starts[""]
	if s == nil {
		return 0
	}
	if <-s.done; s.err != nil {
		return 0
	}
	return s.worker.cmd.Process.Pid
}

// BackdateProgress makes a session's last progress older by d, as if that time had passed.
func BackdateProgress(of engine.Session, d time.Duration) {
	s, _ := of.(*session)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stalledFor += d
	s.device.Unified = false // like a GPU, so that the CPU time of the worker's start is no progress
}

// BackdateLastAnswer makes the last answer of a session's worker older by d.
func BackdateLastAnswer(of engine.Session, d time.Duration) {
	s, _ := of.(*session)
	s.worker.mu.Lock()
	defer s.worker.mu.Unlock()
	s.worker.liveness.unanswered += d
}
