// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// headerDeadlineFrom with the value "progress" makes a forward's deadline count from its last progress.
const headerDeadlineFrom = "Distorch-Deadline-From"

// startDeadline returns a context that ends at the forward's deadline. If progress extends that deadline,
// it sets f.onProgress. Call stop before using w or f.deadline again.
func (s *Server) startDeadline(ctx context.Context, w http.ResponseWriter, f *forwardRequest) (_ context.Context, stop func()) {
	late := fmt.Errorf("%w: the forward of step %d did not finish in time", context.DeadlineExceeded, f.step)
	if !f.extendsDeadline {
		return context.WithTimeoutCause(ctx, f.deadline, late)
	}
	began, timeout := time.Now(), f.deadline
	var lastProgress atomic.Int64 // a duration since began
	f.onProgress = func() { lastProgress.Store(int64(time.Since(began))) }
	ctx, cancel := context.WithCancelCause(ctx)
	var timer sync.WaitGroup
	timer.Go(func() {
		for backoff.Sleep(ctx, f.deadline-time.Since(began)) {
			next := min(time.Duration(lastProgress.Load())+timeout, s.limits.MaxDeadline)
			if next <= f.deadline {
				cancel(late)
				return
			}
			f.deadline = next
			s.sendContinue(w)
		}
	})
	return ctx, func() {
		cancel(nil)
		timer.Wait()
	}
}

// sendContinue restarts the client's read timeout with an interim response. Python's http.client skips
// only status 100.
func (s *Server) sendContinue(w http.ResponseWriter) {
	control := http.NewResponseController(w)
	_ = control.SetWriteDeadline(time.Now().Add(s.limits.Stall)) // all our connections have deadlines
	w.WriteHeader(http.StatusContinue)
	_ = control.SetWriteDeadline(time.Time{})
}
