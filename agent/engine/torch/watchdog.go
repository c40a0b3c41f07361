// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/procstat"
)

// repeat calls do at an interval until the worker is lost.
func (w *worker) repeat(interval time.Duration, do func()) {
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-w.gone:
			return
		case <-tick.C:
			do()
		}
	}
}

// ping asks the worker which GPUs have advanced within a segment. It blocks while the worker does
// not answer, so it must not share a goroutine with check.
func (w *worker) ping() {
	a, _ := w.ask(context.Background(), map[string]any{"op": "ping"}, nil) // listen and check report a lost worker
	for _, s := range w.openSessions() {
		if slices.Contains(a.Advanced, s.id) {
			s.mu.Lock()
			s.recordProgress()
			s.mu.Unlock()
		}
	}
}

func (w *worker) openSessions() []*session {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Collect(maps.Values(w.sessions))
}

// check kills the worker if it is frozen or hung.
func (w *worker) check() {
	err := w.inspect(func() (procstat.Stat, error) { return procstat.Read(cmp.Or(w.hello.PID, w.cmd.Process.Pid)) })
	if err != nil {
		w.lose(fmt.Errorf("%w: %w%s", ErrWorkerLost, err, w.stderr.said()))
	}
}

// inspect advances the timeouts of the worker and its sessions by checkInterval, and returns the
// error of an expired one. It calls readStat only if an answer or a result is late.
func (w *worker) inspect(readStat func() (procstat.Stat, error)) error {
	sessions := w.openSessions()
	w.mu.Lock()
	isLate := w.liveness.unanswered+checkInterval >= inspectAfter
	w.mu.Unlock()
	var stat *procstat.Stat
	if isLate || slices.ContainsFunc(sessions, (*session).isLateOnCPU) {
		if read, err := readStat(); err == nil {
			stat = &read
		}
	}
	w.mu.Lock()
	hasWorked := w.liveness.observe(stat)
	err := w.liveness.failure(w.cfg.Patience)
	w.mu.Unlock()
	for _, s := range sessions {
		err = cmp.Or(err, s.checkProgress(hasWorked, w.cfg.Patience))
	}
	return err
}

// Progress implements engine.ProgressCounter.
func (s *session) Progress() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress
}

// recordProgress restarts the session's timeout. The caller holds s.mu.
func (s *session) recordProgress() { s.progress, s.stalledFor = s.progress+1, 0 }

// hasQueuedWork reports whether a command is unfinished. The caller holds s.mu.
func (s *session) hasQueuedWork() bool { return len(s.waiting[computing])+len(s.waiting[copying]) > 0 }

// waitsForCPU reports whether the worker's CPU time is progress for this session. It is not while a
// GPU has work, because a driver may spin on a hung GPU. The caller holds s.mu.
func (s *session) waitsForCPU() bool {
	if s.hasQueuedWork() {
		return s.device.Unified
	}
	return s.compiling.Load() > 0
}

func (s *session) isLateOnCPU() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.waitsForCPU() && s.stalledFor >= inspectAfter
}

// checkProgress advances the session's timeout by checkInterval. It returns an error if the current
// commands have made no progress for their budget times scale.
func (s *session) checkProgress(hasWorked bool, scale float64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stalledFor += checkInterval; hasWorked && s.waitsForCPU() {
		s.recordProgress()
	}
	var longest pending
	for _, queue := range s.waiting {
		if len(queue) > 0 && queue[0].budget > longest.budget {
			longest = queue[0]
		}
	}
	if longest.budget == 0 || s.stalledFor <= scaled(longest.budget, scale) {
		return nil
	}
	return fmt.Errorf("%w in %s on %s for %v", engine.ErrHung, longest.what, s.device.ID, s.stalledFor)
}

// OnLoss implements engine.LossNotifier.
func (s *session) OnLoss(notify func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.onLoss = notify; s.dead != nil {
		notify()
	}
}
