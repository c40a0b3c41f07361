// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
)

// tellQueue sends the queue's length to all. s.mu is held, so that the lengths come
// in the order in which they were true.
func (s *Server) tellQueue() { s.hub.broadcast(statusFrame(s.queue.remaining(), "")) }

func (s *Server) wakeUp() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// dispatch gives pending prompts to workers until ctx ends.
func (s *Server) dispatch(ctx context.Context) {
	changed := s.cfg.Backend.Changed()
	for {
		for s.startNext(ctx) {
		}
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		case <-changed:
			changed = s.cfg.Backend.Changed()
			s.mu.Lock()
			s.queue.unblock()
			s.mu.Unlock()
		}
	}
}

// startNext begins the next prompt that a worker is free for. It says whether to go on.
func (s *Server) startNext(ctx context.Context) bool {
	s.mu.Lock()
	e, paused := s.queue.next(), s.paused
	s.mu.Unlock()
	if e == nil || paused || ctx.Err() != nil {
		return false
	}
	var p *Prompt
	if s.retry(ctx, "read a prompt", func() (err error) { p, err = s.promptOf(ctx, e); return err }) != nil {
		return false
	}
	lease, err := s.cfg.Backend.Reserve(p)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil && !e.isPending(): // deleted meanwhile
		lease.Release()
		return true
	case errors.Is(err, ErrNoneFree):
		return false
	case err != nil:
		if none := (*NoWorkerError)(nil); errors.As(err, &none) && !e.waits {
			e.waits = true
			s.note("prompt %s waits: %v", e.id, err)
		}
		s.queue.block(e)
		return true
	}
	s.begin(ctx, e, lease)
	return true
}
