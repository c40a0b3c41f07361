// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/farm/records"
)

// begin runs a pending entry on a reserved worker. It does not block. s.mu is held.
// The lease records the attempt through Journal before it asks the worker.
func (s *Server) begin(ctx context.Context, e *entry, lease Lease) {
	e.adopted = false
	s.tellQueue() // ComfyUI sends this status before execution_start, and the run does not wait for s.mu.
	s.launch(ctx, e, lease)
	expected := s.queue.times.Remaining(e.active.timing, e.active.started)
	s.cfg.Events.Emit(event.PromptBegan{Prompt: e.id, Worker: lease.Worker(), Repeats: e.attempts, ExpectedSeconds: expected.Seconds()})
	s.note("prompt %s began on %s", e.id, lease.Worker())
}

// launch makes a pending entry a running one. s.mu is held.
func (s *Server) launch(ctx context.Context, e *entry, lease Lease) {
	s.queue.start(e, lease)
	s.runs.Go(func() { s.runPrompt(ctx, e, lease) })
}

// runPrompt runs an entry, and then ends it or queues it again. If ctx ends first, the entry's
// record stays as it is, for the next server.
func (s *Server) runPrompt(ctx context.Context, e *entry, lease Lease) {
	defer s.wakeUp()
	var b *body
	if s.retry(ctx, "read a prompt", func() (err error) { b, err = s.loadBody(ctx, e); return err }) != nil {
		lease.Release()
		return
	}
	r := newRun(s, e, b)
	r.save = func() error { return s.saveRunning(ctx, e) }
	err := s.execute(ctx, r, lease)
	s.mu.Lock()
	e.lease = nil // the lease gets no interrupt after its release
	s.mu.Unlock()
	if ctx.Err() == nil && (errors.Is(err, ErrWorkerLost) || errors.Is(err, ErrNotStarted)) {
		// The lease is released afterwards, or the next prompt would take this one's place.
		if err = s.runAgain(ctx, e, lease.Worker(), err); err == nil {
			lease.Release()
			return
		}
	}
	if ctx.Err() != nil && (err != nil || s.cfg.Records != nil) {
		lease.Release()
		return
	}
	s.finish(ctx, r, lease, err)
}

// execute gives a run to its lease.
func (s *Server) execute(ctx context.Context, r *run, lease Lease) error {
	if r.body.failure != nil && !r.e.adopted {
		return r.body.failure
	}
	if s.cfg.Records == nil {
		return lease.Run(ctx, r)
	}
	return lease.Run(ctx, journal{r})
}

// finish makes the outcome of a run durable, and only then reports it. It releases the lease
// afterwards, so that a client hears of this prompt's end before the next prompt's start.
func (s *Server) finish(ctx context.Context, r *run, lease Lease, outcome error) {
	e, record := r.e, r.end(outcome)
	if s.commitEnd(ctx, e, record) != nil {
		lease.Release()
		return
	}
	s.countCrash(e, outcome)
	s.mu.Lock()
	defer s.mu.Unlock()
	r.relayEnd()
	s.stopTiming(e, record.job.status == jobCompleted)
	lease.Release()
	s.queue.stop(e)
	s.discard(e)
	s.addRecord(record)
	s.tellQueue()
	s.tellFinished(e, lease.Worker(), record.job.status, failureText(record.job.failure))
	s.note("prompt %s on %s: %s", e.id, lease.Worker(), record.job.status)
	if e.hasClient {
		s.hub.send(e.client, textFrame("executing", fields("node", nil, "prompt_id", e.id).JSON()))
	}
}

// commitEnd replaces a prompt's record by its history entry in one fenced transaction, so a prompt
// ends once. It retries until ctx ends.
func (s *Server) commitEnd(ctx context.Context, e *entry, r *record) error {
	return s.retry(ctx, "record the end of prompt "+e.id, func() (err error) {
		if s.cfg.Records != nil && r.digest == "" {
			if r.digest, err = s.historyFolder.Put(ctx, r.document()); err != nil {
				return err
			}
		}
		if err := s.batches.recordEnd(ctx, e, r); err != nil {
			return err
		}
		s.mu.Lock()
		e.isEnding = true
		r.position = s.history.next
		s.history.next++
		var receipt records.Receipt
		if s.cfg.Records != nil {
			outcome := r.change()
			r.recordSize = outcome.Size()
			receipt = s.writer.Submit(append(deletions([]*entry{e}), outcome)...)
		}
		s.mu.Unlock()
		return receipt.Wait()
	})
}

// discard forgets an entry that is neither pending nor running, and whose record is deleted. s.mu is held.
func (s *Server) discard(e *entry) {
	s.queue.drop(e)
	s.unreserve(e)
	s.bodyFolder.Release(e.digest)
}

// runAgain queues a prompt at its old place after its worker was lost or never got it. It returns
// an error if the prompt ends instead.
func (s *Server) runAgain(ctx context.Context, e *entry, worker string, cause error) error {
	s.mu.Lock()
	attempts := e.attempts
	if !errors.Is(cause, ErrNotStarted) {
		attempts++
	}
	isFinal := e.interrupted || attempts >= s.cfg.Attempts
	if !isFinal {
		e.attempts, e.worker, e.checkpoint = attempts, "", nil
	}
	s.mu.Unlock()
	if !isFinal {
		if err := s.saveRunning(ctx, e); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case e.interrupted:
		return ErrInterrupted
	case isFinal:
		return &PromptError{Type: workerLostType, Message: fmt.Sprintf("%d workers were lost while they ran this prompt, the last of them %s; see their logs", attempts, worker)}
	}
	s.stopTiming(e, false)
	s.queue.again(e)
	s.note("prompt %s: worker %s was lost; queued again", e.id, worker)
	return nil
}

// interrupt asks running prompts to stop: those of an id, or all for "".
func (s *Server) interrupt(id string) (found bool, err error) {
	return s.interruptWhere(func(e *entry) bool { return id == "" || e.id == id })
}

// interruptWhere asks the running prompts that match to stop, and records that. It calls match under s.mu.
func (s *Server) interruptWhere(match func(*entry) bool) (found bool, err error) {
	var changes []records.Change
	s.mu.Lock()
	for _, e := range s.queue.running {
		if !match(e) {
			continue
		}
		if header, ok := s.batches.store.Header(e.batch); ok && !e.interrupted {
			e.retries = header.Retries
		}
		found, e.interrupted = true, true
		if e.lease != nil {
			e.lease.Interrupt()
		}
		if s.cfg.Records != nil && !e.isEnding { // a write would bring the deleted record back
			changes = append(changes, e.change())
		}
	}
	receipt := s.writer.Submit(changes...)
	s.mu.Unlock()
	return found, receipt.Wait()
}

// withdraw durably deletes pending entries and returns their number. It calls pick under s.mu.
// The entries cannot start meanwhile. After an error they are pending again.
func (s *Server) withdraw(pick func() []*entry) (int, error) {
	s.mu.Lock()
	var entries []*entry
	for _, e := range pick() {
		if e.isPending() {
			s.queue.unqueue(e)
			entries = append(entries, e)
		}
	}
	s.mu.Unlock()
	err := s.batches.recordWithdrawal(entries)
	if err == nil {
		err = s.writer.Submit(deletions(entries)...).Wait()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		for _, e := range entries {
			s.queue.push(e)
		}
		s.wakeUp()
		return 0, err
	}
	for _, e := range entries {
		s.discard(e)
		s.tellFinished(e, "", jobCancelled, "")
	}
	if len(entries) > 0 {
		s.tellQueue()
	}
	return len(entries), nil
}

// withdrawIDs deletes one pending prompt for each id, and reports whether there was any.
func (s *Server) withdrawIDs(ids ...string) (bool, error) {
	n, err := s.withdraw(func() (picked []*entry) {
		isPicked := map[*entry]bool{}
		for _, id := range ids {
			same := s.queue.byID[id]
			if i := slices.IndexFunc(same, func(e *entry) bool { return e.isPending() && !isPicked[e] }); i >= 0 {
				picked, isPicked[same[i]] = append(picked, same[i]), true
			}
		}
		return picked
	})
	return n > 0, err
}

// cancel stops a pending or running prompt, and reports whether there was one.
func (s *Server) cancel(id string) (bool, error) {
	if found, err := s.interrupt(id); found || err != nil {
		return found, err
	}
	if found, err := s.withdrawIDs(id); found || err != nil {
		return found, err
	}
	return s.interrupt(id) // it may have started in between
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
