// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/distorch/distorch/internal/event"
)

// enqueue puts a prompt in the queue, or says that there is no room.
func (s *Server) enqueue(e *entry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.queue.pending >= s.cfg.MaxPending || s.queue.bytes+e.size > s.cfg.MaxQueueBytes {
		return fmt.Errorf("%d prompts of %d MiB are queued; send this one again when some are done", s.queue.pending, s.queue.bytes>>20)
	}
	s.queue.add(e, groupKey(e.prompt))
	s.tellQueue()
	s.cfg.Events.Emit(event.PromptQueued{Prompt: e.prompt.ID, Queue: s.queue.remaining()})
	s.wakeUp()
	return nil
}

func (s *Server) runPrompt(ctx context.Context, e *entry, lease Lease) {
	r := newRun(s, e)
	err := lease.Run(ctx, r)
	s.mu.Lock()
	e.lease = nil // the lease gets no interrupt after its release
	s.mu.Unlock()
	again := false
	if errors.Is(err, ErrWorkerLost) && ctx.Err() == nil {
		if e.told == nil {
			e.told = map[string]*object{}
		}
		maps.Copy(e.told, r.told)
		err = s.runAgain(e, lease.Worker()) // before the release, or the next prompt would take its place
		again = err == nil
	}
	lease.Release()
	if again {
		s.wakeUp()
		return
	}
	if ctx.Err() != nil && err != nil {
		return // the queue ends with the server
	}
	record := r.end(err)
	s.mu.Lock()
	s.queue.stop(e)
	s.queue.drop(e)
	s.history.add(record)
	s.tellQueue()
	s.tellFinished(e, lease.Worker(), record.job.status, failureText(record.job.failure))
	s.mu.Unlock()
	s.note("prompt %s on %s: %s", e.prompt.ID, lease.Worker(), record.job.status)
	if e.hasClient {
		s.hub.send(e.client, textFrame("executing", fields("node", nil, "prompt_id", e.prompt.ID).value()))
	}
	s.wakeUp()
}

// runAgain queues a prompt whose worker was lost, at its old place; it errs where
// that is the end of the prompt.
func (s *Server) runAgain(e *entry, worker string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.interrupted {
		return ErrInterrupted
	}
	e.attempts++
	if e.attempts >= s.cfg.Attempts {
		return &PromptError{Type: "WorkerLost", Message: fmt.Sprintf("%d workers were lost while they ran this prompt, the last of them %s; see their logs", e.attempts, worker)}
	}
	s.queue.again(e, groupKey(e.prompt))
	s.note("prompt %s: worker %s was lost; queued again", e.prompt.ID, worker)
	return nil
}

// interrupt asks for running prompts to stop: those of an id, or all for "".
func (s *Server) interrupt(id string) (found bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range s.queue.running {
		if id != "" && e.prompt.ID != id {
			continue
		}
		found, e.interrupted = true, true
		if e.lease != nil {
			e.lease.Interrupt()
		}
	}
	return found
}

// asPromptError is what to tell of a failed run, or that it was interrupted.
func asPromptError(err error) (failed *PromptError, interrupted bool) {
	if errors.Is(err, ErrInterrupted) {
		return nil, true
	}
	if errors.As(err, &failed) {
		return failed, false
	}
	if err == nil {
		return nil, false
	}
	return &PromptError{Type: "RuntimeError", Message: err.Error()}, false
}
