// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"fmt"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/procstat"
)

// Timeouts are counted in checks, not read from a clock. Time in which the agent did not run, for
// example while the machine slept, therefore does not count against its worker.
const (
	checkInterval = 500 * time.Millisecond
	pingInterval  = time.Second
	// inspectAfter is the time without an answer, or without progress, from which each check reads the
	// state of the process.
	inspectAfter = 1500 * time.Millisecond
	// suspendedTimeout applies while the system reports the process as suspended.
	suspendedTimeout = 2 * time.Second
	// inactiveTimeout applies while the process neither answers, nor uses the CPU, nor reads pages.
	inactiveTimeout = time.Minute
	// answerTimeout applies even to an active process, because a driver may spin on a hung GPU.
	answerTimeout = 10 * time.Minute
	// minWorkCPU is the CPU time that counts as progress. Answering pings uses less in a minute.
	minWorkCPU = 100 * time.Millisecond
)

// liveness decides whether a worker that does not answer is frozen or only busy. It is pure.
type liveness struct {
	unanswered time.Duration // since the last message
	inactive   time.Duration // since the last message or change of the process's counters
	suspended  time.Duration // the end of inactive, in which every check found the process suspended
	last       procstat.Stat
	workCPU    time.Duration // CPU time when observe last reported work
}

// recordAnswer restarts all timeouts.
func (l *liveness) recordAnswer() { l.unanswered, l.inactive, l.suspended = 0, 0, 0 }

// observe advances by one check, and reports whether the process has done more than answer pings.
// stat is nil if it is unknown.
func (l *liveness) observe(stat *procstat.Stat) (hasWorked bool) {
	l.unanswered += checkInterval
	l.inactive += checkInterval
	l.suspended += checkInterval
	if stat == nil || !stat.IsSuspended {
		l.suspended = 0
	}
	if stat == nil {
		return false
	}
	hasPaged := stat.PageIns != l.last.PageIns
	if hasPaged || stat.CPU != l.last.CPU { // A CPU limiter suspends a process again and again.
		l.inactive, l.suspended = 0, 0
	}
	l.last = *stat
	if hasWorked = hasPaged || stat.CPU-l.workCPU >= minWorkCPU; hasWorked {
		l.workCPU = stat.CPU
	}
	return hasWorked
}

// failure returns why the worker must be replaced, or nil. scale multiplies the timeouts.
func (l *liveness) failure(scale float64) error {
	switch {
	case l.suspended >= scaled(suspendedTimeout, scale):
		return fmt.Errorf("%w by a signal, a debugger or another program", engine.ErrWorkerFrozen)
	case l.inactive >= scaled(inactiveTimeout, scale), l.unanswered >= scaled(answerTimeout, scale):
		return fmt.Errorf("%w, and was unresponsive for %v", engine.ErrHung, l.unanswered)
	}
	return nil
}

func scaled(d time.Duration, scale float64) time.Duration { return time.Duration(float64(d) * scale) }
