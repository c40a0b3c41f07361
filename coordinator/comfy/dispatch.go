// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"strings"
	"sync"

	"github.com/distorch/distorch/internal/event"
)

// groupKey is the same for prompts that the same workers can run.
func groupKey(p *Prompt) string {
	var b strings.Builder
	for _, c := range p.Classes {
		b.WriteString(c)
		b.WriteByte(0)
	}
	for _, c := range p.Choices {
		for _, part := range []string{c.Class, c.Input, c.Value} {
			b.WriteString(part)
			b.WriteByte(0)
		}
	}
	return b.String()
}

// tellQueue sends the queue's length to all. s.mu is held, so that the lengths come
// in the order in which they were true.
func (s *Server) tellQueue() { s.hub.broadcast(statusFrame(s.queue.remaining(), "")) }

func (s *Server) wakeUp() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// dispatch gives pending prompts to workers until ctx ends, and waits for the runs.
func (s *Server) dispatch(ctx context.Context) {
	var runs sync.WaitGroup
	defer runs.Wait()
	changed := s.cfg.Backend.Changed()
	for {
		for s.startNext(ctx, &runs) {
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
func (s *Server) startNext(ctx context.Context, runs *sync.WaitGroup) bool {
	s.mu.Lock()
	e := s.queue.next()
	s.mu.Unlock()
	if e == nil || ctx.Err() != nil {
		return false
	}
	lease, err := s.cfg.Backend.Reserve(e.prompt)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil && e.group == nil: // deleted meanwhile
		lease.Release()
		return true
	case errors.Is(err, ErrNoneFree):
		return false
	case err != nil:
		if none := (*NoWorkerError)(nil); errors.As(err, &none) && !e.waits {
			e.waits = true
			s.note("prompt %s waits: %v", e.prompt.ID, err)
		}
		s.queue.block(e)
		return true
	}
	s.queue.start(e, lease)
	s.tellQueue()
	s.cfg.Events.Emit(event.PromptBegan{Prompt: e.prompt.ID, Worker: lease.Worker(), Repeats: e.attempts})
	s.note("prompt %s began on %s", e.prompt.ID, lease.Worker())
	runs.Go(func() { s.runPrompt(ctx, e, lease) })
	return true
}
