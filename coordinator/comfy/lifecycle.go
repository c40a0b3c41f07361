// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/internal/event"
)

// begin starts the run of a prompt on its reserved worker. d.mu is held.
// The lease records the attempt through Journal before it asks the worker.
func (d *driver) begin(e *entry) {
	d.queue.apply(e, promptcore.Run)
	d.tellQueue() // ComfyUI sends this status before execution_start, and the run does not wait for d.mu.
	d.launch(e, false)
	expected := d.queue.times.Remaining(e.active.timing, e.active.started)
	d.cfg.Events.Emit(event.PromptBegan{Prompt: e.id, Worker: e.worker, Repeats: e.life.Attempts(), ExpectedSeconds: expected.Seconds()})
	d.notify("prompt %s began on %s", e.id, e.worker)
}

// resume takes the lease that continues or ends a restored prompt, and starts its run. d.mu is held.
func (d *driver) resume(e *entry, action promptcore.Action) {
	switch action {
	case promptcore.Adopt:
		e.lease = d.cfg.Backend.Adopt(e.worker, e.checkpoint)
	case promptcore.AbortInterrupted:
		e.lease = endedLease{e.worker, ErrInterrupted}
	default:
		e.lease = endedLease{e.worker, errKeyNotStored()}
	}
	d.queue.apply(e, promptcore.Run)
	d.queue.startTiming(e, "", false)
	d.launch(e, true)
}

// launch runs a prompt on its lease in the background, and sends the result as an event. d.mu is held.
func (d *driver) launch(e *entry, isResumed bool) {
	r, lease := newRun(d, e, nil), e.lease
	r.worker, e.run = e.worker, r
	d.runs.Go(func() {
		r.outcome = d.execute(r, lease, isResumed)
		e.stall.Store(nil)
		switch {
		case d.term.Err() != nil:
			d.send(promptcore.Shutdown, e)
		case errors.Is(r.outcome, ErrNotStarted), errors.Is(r.outcome, ErrWorkerFault):
			d.send(promptcore.NotStarted, e)
		case errors.Is(r.outcome, ErrWorkerLost):
			d.send(promptcore.WorkerLost, e)
		default:
			d.send(promptcore.RunEnded, e)
		}
	})
}

// execute gives a run to its lease. A prompt whose body cannot be read gives its worker back.
func (d *driver) execute(r *run, lease Lease, isResumed bool) (err error) {
	if r.body, err = d.awaitBody(r.e); err != nil {
		r.body = lostBody(r.e, err) // for the history, if the prompt is interrupted
		return fmt.Errorf("%w: %w", ErrNotStarted, err)
	}
	d.forgetLostOutputs(r.e)
	if isResumed {
		r.keepDelivered()
	} else if r.body.failure != nil {
		return r.body.failure
	}
	if !d.isDurable { // The lease must stop the prompt on the worker when the server stops.
		return lease.Run(d.term, r)
	}
	return lease.Run(d.term, journal{r})
}

// outcomeOf returns the error with which an action ends a prompt, or nil for a success.
func outcomeOf(e *entry, action promptcore.Action) error {
	switch action {
	case promptcore.StoreInterruption:
		return ErrInterrupted
	case promptcore.StoreLoss:
		return &PromptError{
			Type:    workerLostType,
			Message: fmt.Sprintf("%d workers were lost while they ran this prompt, the last of them %s; see their logs", e.life.Attempts(), e.run.worker),
		}
	}
	return e.run.outcome
}

// retryFor is retry for a prompt that holds a worker. The queue reports the failure while it lasts.
func (d *driver) retryFor(ctx context.Context, e *entry, what string, fn func() error) error {
	return d.retry(ctx, what+" "+e.id, func() error {
		err := fn()
		e.setStall(err)
		return err
	})
}

// storeOutcome stores the history entry of a run and the result of its batch.
func (d *driver) storeOutcome(r *run) {
	r.record = r.end(r.outcome)
	err := d.retryFor(d.term, r.e, "store the outcome of prompt", func() error {
		if err := d.history.storeDocument(d.term, r.record); err != nil {
			return err
		}
		return d.batches.recordEnd(d.term, r.e, r.record)
	})
	if err != nil {
		d.send(promptcore.Shutdown, r.e)
		return
	}
	d.send(promptcore.OutcomeStored, r.e)
}

// save makes the present state of a started prompt durable. It fails only when ctx ends.
func (d *driver) save(ctx context.Context, e *entry) error {
	return d.retryFor(ctx, e, "record prompt", func() error {
		fx := d.send(promptcore.Save, e)
		return fx.wait()
	})
}

// saveAndSend saves a prompt, and then sends the event that completes the write.
func (d *driver) saveAndSend(e *entry, done promptcore.Event) {
	if d.save(d.term, e) != nil {
		done = promptcore.Shutdown
	} else if done == promptcore.Committed {
		d.onEnd(e, e.run.outcome) // It may pause the batch, which must precede the next start.
	}
	d.send(done, e)
}

// archive adds an ended prompt to the history, and tells the clients. d.mu is held.
func (d *driver) archive(e *entry) {
	record, worker := e.run.record, e.run.worker
	d.history.insert(record, &d.runs)
	d.tellQueue()
	d.tellFinished(e, worker, record.job.status, failureText(record.job.failure))
	d.notify("prompt %s on %s: %s", e.id, worker, record.job.status)
	if e.hasClient {
		end := textFrame("executing", e.run.addMetadata(fields("node", nil, "prompt_id", e.id).JSON()))
		end.endsPrompt = true
		d.hub.send(e.client, end)
	}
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
