// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/internal/base/panics"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/store/records"
)

// driver owns the queued prompts. It feeds events to their state machines and performs the actions.
// Nothing else changes the state of a prompt.
type driver struct {
	*storage
	cfg     Config
	log     *slog.Logger
	hub     *hub
	history *historyStore
	batches *batches
	demands demands
	routes  routeAllowance
	notify  func(format string, args ...any) // adds a line to the log that clients see
	onEnd   func(e *entry, outcome error)    // is called without mu once an outcome is durable

	term    context.Context // ends when the server stops; set before the first prompt starts
	runs    sync.WaitGroup  // background work of the term
	wake    chan struct{}   // wakes the dispatcher; holds one
	pauseMu sync.Mutex      // orders calls of setPaused

	mu     sync.Mutex // guards the fields below, and is taken before the history's lock
	queue  *queue
	number int64 // of the next prompt
	paused bool  // no prompt starts

	withdrawing     []*entry  // the entries in the state Withdrawing
	withdrawalEnded sync.Cond // uses mu; signalled when entries leave withdrawing
}

func newDriver(cfg Config, h *hub) *driver {
	store := newStorage(cfg)
	d := &driver{
		storage: store, cfg: cfg, log: cfg.Log, hub: h, history: &historyStore{history: newHistory(cfg.HistoryEntries, cfg.HistoryBytes), store: store},
		term: context.Background(), wake: make(chan struct{}, 1), queue: newQueue(cfg),
		demands: demands{byKey: map[string]*demand{}, pinned: map[FileRef]int{}},
	}
	d.routes.refused = map[string]time.Time{}
	d.withdrawalEnded.L = &d.mu
	return d
}

// effects is the work that remains after an event. The sender completes it after releasing driver.mu.
type effects struct {
	isHandled bool     // some prompt reacted to the event
	withdrawn []*entry // see completeWithdrawal
	changes   []records.Change
	receipt   records.Receipt // of changes
	refusal   error
}

// wait returns when the writes of the event have ended.
func (fx *effects) wait() error {
	if fx.refusal != nil {
		return fx.refusal
	}
	return fx.receipt.Wait()
}

// send applies an event to entries.
func (d *driver) send(ev promptcore.Event, entries ...*entry) effects {
	return d.sendTo(ev, func() []*entry { return entries })
}

// sendTo applies an event to the entries that pick returns. It calls pick under d.mu.
func (d *driver) sendTo(ev promptcore.Event, pick func() []*entry) effects {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.step(ev, pick()...)
}

// step applies an event to entries, and submits their writes together. It does not block. d.mu is held,
// so writes and frames have the order of the state changes.
func (d *driver) step(ev promptcore.Event, entries ...*entry) (fx effects) {
	defer panics.MarkDamage()
	for _, e := range entries {
		for _, action := range e.life.Step(promptcore.Rules{MaxAttempts: d.cfg.Attempts}, ev) {
			fx.isHandled = true
			d.perform(e, action, &fx)
		}
	}
	fx.receipt = d.writer.Submit(fx.changes...)
	if fx.isHandled && (ev == promptcore.Accepted || ev == promptcore.Withdrawn) {
		d.tellQueue() // once for all entries
		d.wakeUp()    // a withdrawn prompt may have held later ones; see checkStateOrder
	}
	return fx
}

// perform carries out one action. d.mu is held.
func (d *driver) perform(e *entry, action promptcore.Action, fx *effects) {
	switch action {
	case promptcore.Admit, promptcore.Enqueue, promptcore.Dequeue, promptcore.Hide, promptcore.Unhide:
		if d.queue.apply(e, action); action == promptcore.Enqueue || action == promptcore.Unhide {
			d.wakeUp()
		}
	case promptcore.Forget:
		d.queue.apply(e, action)
		d.demands.replacePins(deliveredFiles(e), nil)
		d.unreserve(e)
		d.bodyFolder.Release(e.digest)
	case promptcore.Unreserve:
		d.unreserve(e)

	case promptcore.Run:
		d.begin(e)
	case promptcore.Adopt, promptcore.AbortInterrupted, promptcore.AbortKeyLost:
		d.resume(e, action)
	case promptcore.InterruptLease:
		e.lease.Interrupt()
	case promptcore.ReleaseLease:
		d.queue.stopTiming(e, e.life.State() == promptcore.Ended && e.run.record.job.status == jobCompleted)
		e.lease.Release()
		d.queue.apply(e, action)
		d.wakeUp()

	case promptcore.WriteRecord:
		fx.changes = append(fx.changes, e.change())
	case promptcore.WriteInterrupt:
		if e.interruptedAtRetry == nil {
			header, _ := d.batches.store.Header(e.batch)
			e.interruptedAtRetry = &header.Retries
		}
		fx.changes = append(fx.changes, e.interruptedChange())
	case promptcore.WriteOutcome:
		fx.changes = append(append(fx.changes, e.run.record.change()), deletions([]*entry{e})...)
	case promptcore.RefuseWrite:
		fx.refusal = errTermEnded

	case promptcore.StartRequeue:
		e.worker, e.checkpoint = "", nil
		d.runs.Go(func() { d.saveAndSend(e, promptcore.Requeued) })
	case promptcore.StoreOutcome, promptcore.StoreInterruption, promptcore.StoreLoss:
		r := e.run
		r.outcome = outcomeOf(e, action)
		d.runs.Go(func() { d.storeOutcome(r) })
	case promptcore.StartCommit:
		d.history.place(e.run.record)
		d.runs.Go(func() { d.saveAndSend(e, promptcore.Committed) })
	case promptcore.StartWithdrawal:
		fx.withdrawn, d.withdrawing = append(fx.withdrawn, e), append(d.withdrawing, e)

	case promptcore.ReportQueued:
		d.cfg.Events.Emit(event.PromptQueued{Prompt: e.id, Queue: d.queue.remaining()})
	case promptcore.ReportRequeued:
		d.notify("prompt %s: worker %s was lost; queued again", e.id, e.run.worker)
		e.run = nil
	case promptcore.ReportWithdrawn:
		d.tellFinished(e, "", jobCancelled, "")
	case promptcore.ReportOutcome:
		e.run.relayEnd()
	case promptcore.Archive:
		d.archive(e)
	}
}

// tellQueue sends the queue's length to all clients. d.mu is held, which keeps the lengths in order.
func (d *driver) tellQueue() { d.hub.broadcast(statusFrame(d.queue.remaining(), "")) }

func (d *driver) wakeUp() {
	select {
	case d.wake <- struct{}{}:
	default:
	}
}

// counts returns the numbers of waiting and of running prompts.
func (d *driver) counts() (pending, running int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.queue.pending, len(d.queue.running)
}

// listQueue returns the running prompts, and the waiting ones by number. It calls also, which may be
// nil, under d.mu, so that the caller can read the history in the same snapshot.
func (d *driver) listQueue(also func()) (running, pending []*entry) {
	d.mu.Lock()
	running, pending = slices.Clone(d.queue.running), d.queue.unsorted()
	if also != nil {
		also()
	}
	d.mu.Unlock()
	slices.SortFunc(pending, before)
	return running, pending
}

// lookUp returns the queued prompts with an id, the state of the first, and the id's history entry or nil.
func (d *driver) lookUp(id string) (queued []*entry, first promptcore.State, ended *record) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if queued = slices.Clone(d.queue.byID[id]); len(queued) > 0 {
		first = queued[0].life.State()
	}
	return queued, first, d.history.at(id)
}
