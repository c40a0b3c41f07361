// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/farm/queueview"
)

// readPrompt returns a waiting entry's prompt. While the blob store is unreachable it retries until
// ctx ends, because no other prompt could end either. Any other error concerns one blob, so the entry
// is set aside and the prompts behind it run.
func (s *Server) readPrompt(ctx context.Context, e *entry) (p *Prompt, err error) {
	_ = s.retry(ctx, "read a prompt", func() error { //nolint:errcheck // err has the same error
		if p, err = s.promptOf(ctx, e); errors.Is(err, blobstore.ErrUnreachable) {
			return err
		}
		return nil
	})
	if err != nil && ctx.Err() == nil {
		s.log.Warn("cannot read a waiting prompt; other prompts go first", "error", err)
		s.setAside(e, err)
	}
	return p, err
}

// setAside hides a waiting entry from the scheduler until retryUnreadable. The prompts of a batch
// share one blob, so all of them are hidden.
func (s *Server) setAside(e *entry, cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	entries := []*entry{e}
	if e.batch != "" {
		entries = slices.DeleteFunc(s.queue.list(), func(other *entry) bool { return other.batch != e.batch })
	}
	for _, e := range entries {
		if e.isPending() {
			s.queue.order.Remove(&e.plan)
			s.queue.unreadable[e] = cause
		}
	}
}

// retryUnreadable returns the entries that were set aside to their places in the queue.
func (s *Server) retryUnreadable() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for e := range s.queue.unreadable {
		s.queue.order.Add(&e.plan)
		s.wakeUp()
	}
	clear(s.queue.unreadable)
}

// unreadableTrouble describes the entries that are set aside by the first of them. s.mu is held.
func (s *Server) unreadableTrouble() (t queueview.Trouble, ok bool) {
	var first *entry
	for e := range s.queue.unreadable {
		if first == nil || before(e, first) < 0 {
			first = e
		}
	}
	if first == nil {
		return t, false
	}
	return queueview.Trouble{
		Level: "error", What: fmt.Sprintf("%s cannot start: %v.", countOf(len(s.queue.unreadable), "prompt"), s.queue.unreadable[first]),
		Fix: "Check the file's permissions and its disk, or cancel the prompts.",
	}, true
}
