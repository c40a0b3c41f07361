// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// The queues. The lowest bit of an event is its queue, here and in the worker.
const (
	computing = iota
	copying
	queues
)

// pending is work that was sent and has not passed.
type pending struct {
	event  engine.Event
	budget time.Duration // what it may take at the most, beside what it waits for
	what   string
}

// session is one device of one worker. Commands are sent without waiting; the
// worker says what has passed, in the order of each queue.
type session struct {
	engine  *Engine
	worker  *worker
	id      uint32
	device  engine.Device
	account *engine.Account
	host    *engine.Account
	expand  expansion
	fixed   tensor.Bytes // of the device, what libraries keep
	// capacity is the account's limit while no other program uses the device; 0: none.
	capacity tensor.Bytes
	relays   [queues]relay

	issuing   sync.Mutex   // numbers and sends go together
	compiling atomic.Int32 // unanswered compilations

	isReleased atomic.Bool // see Release

	mu         sync.Mutex
	cond       *sync.Cond
	issued     uint64
	passed     [queues]engine.Event
	waiting    [queues][]pending
	progress   uint64                         // see engine.ProgressCounter
	stalledFor time.Duration                  // since the last progress, or since work was queued
	onLoss     func()                         // may be nil
	errs       map[engine.Event]error         // of events that failed
	causes     map[engine.Event]error         // what this side found wrong, by event
	took       map[engine.Event]time.Duration // of the latest runs
	callbacks  []callback
	programs   uint64
	closed     bool
	dead       error
}

var _ interface {
	engine.Session
	engine.MemoryReader
	engine.Pinner
	engine.Releaser
	engine.Supervised
	engine.LossNotifier
	engine.ProgressCounter
} = (*session)(nil)

func newSession(ctx context.Context, e *Engine, w *worker, d engine.Device, limit tensor.Bytes) (_ *session, err error) {
	s := &session{
		engine: e, worker: w, device: d, host: e.host,
		errs: map[engine.Event]error{}, causes: map[engine.Event]error{}, took: map[engine.Event]time.Duration{},
	}
	s.cond = sync.NewCond(&s.mu)
	w.mu.Lock()
	w.ids++
	s.id = w.ids
	w.mu.Unlock()
	e.pins.start(e.cfg.Pinned, w.hello.System)
	defer func() {
		if err != nil {
			_ = s.Close() // the worker may have created its half of the session
			err = fmt.Errorf("open %s: %w", d.ID, err)
		}
	}()
	memory, err := s.openDevice(ctx, limit)
	if err != nil {
		return nil, err
	}
	limit = memory.Capacity
	const fix = "raise agent.memory or place fewer blocks here"
	s.account = engine.NewAccount(limit, fix)
	switch {
	case d.Shared:
		s.account = s.host.Part(limit, fix)
	case d.Unified && e.cfg.Host != nil:
		s.account = e.host
	case d.Unified:
		s.host = s.account
	}
	if err := s.SetLimit(ctx, memory.Available); err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err != nil {
		return nil, w.err
	}
	w.sessions[s.id] = s
	return s, nil
}

// Device is what was opened.
func (s *session) Device() engine.Device { return s.device }

// Account says what the session has handed out of the device.
func (s *session) Account() (used, peak, limit tensor.Bytes) { return s.account.Use() }

// PausePeak is that of the device's account.
func (s *session) PausePeak() (resume func()) { return s.account.PausePeak() }

// HostAccount says what the engine's sessions have handed out of the host.
func (s *session) HostAccount() (used, peak, limit tensor.Bytes) { return s.host.Use() }

// usable is why nothing can be asked of the session, if so.
func (s *session) usable() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return errClosed
	}
	return s.dead
}

// kept bounds the errors and times of events that nobody asks for.
const kept = 1024

// order is a command before it is sent.
type order struct {
	fields map[string]any
	budget time.Duration
	what   string
}

// issue numbers a command and sends it. What make finds wrong fails the event
// when its turn comes, and all that comes after it.
func (s *session) issue(queue int, after []engine.Event, order func() (order, error)) engine.Event {
	s.issuing.Lock()
	defer s.issuing.Unlock()
	o, err := order()
	s.mu.Lock()
	s.issued++
	e := engine.Event(s.issued<<1) | engine.Event(queue)
	if s.closed || s.dead != nil { // Wait tells
		s.mu.Unlock()
		return e
	}
	before := make([]engine.Event, 0, len(after))
	for _, a := range after {
		switch {
		case s.errs[a] != nil && err == nil:
			err = s.errs[a]
		case a != 0 && s.passed[a&1] < a:
			before = append(before, a)
		}
	}
	if err != nil {
		s.causes[e] = err
		o = refusal()
	}
	s.forget(e)
	if !s.hasQueuedWork() {
		s.stalledFor = 0
	}
	s.waiting[queue] = append(s.waiting[queue], pending{e, o.budget, o.what})
	s.mu.Unlock()
	o.fields["s"], o.fields["e"], o.fields["after"] = s.id, e, before
	if err := s.worker.send(o.fields, nil); err != nil {
		s.worker.lose(err)
	}
	return e
}

// nothing is a command that only passes.
func nothing() order {
	return order{fields: map[string]any{"op": "nothing"}, budget: leastBudget, what: "nothing"}
}

// refusal is a command that only fails.
func refusal() order {
	return order{fields: map[string]any{"op": "fail", "err": "refused"}, budget: time.Minute, what: "nothing"}
}

// forget drops what is old; mu is held.
func (s *session) forget(now engine.Event) {
	if len(s.errs) > kept {
		for e := range s.errs {
			if e+2*kept < now {
				delete(s.errs, e)
				delete(s.causes, e)
			}
		}
	}
	if len(s.took) > kept {
		for e := range s.took {
			if e+kept < now {
				delete(s.took, e)
			}
		}
	}
}

// done takes an event that has passed; an error is about the worker.
func (s *session) done(a answer) error {
	defer s.runCallbacks()
	s.mu.Lock()
	defer s.mu.Unlock()
	e := engine.Event(a.Event)
	q := e & 1
	if len(s.waiting[q]) == 0 || s.waiting[q][0].event != e {
		return fmt.Errorf("it reports event %d of session %d out of turn", a.Event, s.id)
	}
	if a.Err != "" {
		err := s.causes[engine.Event(a.Root)]
		if err == nil {
			if err = s.errs[engine.Event(a.Root)]; err == nil {
				err = fmt.Errorf("%s: %w", s.waiting[q][0].what, a.failure())
			}
		}
		s.errs[e] = err
	}
	s.took[e] = time.Duration(a.Micros) * time.Microsecond
	s.waiting[q] = s.waiting[q][1:]
	s.passed[q] = e
	s.recordProgress()
	s.cond.Broadcast()
	return nil
}

// lose ends the session with its worker.
func (s *session) lose(err error) {
	defer s.runCallbacks()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead == nil {
		s.dead = err
	}
	if s.onLoss != nil && !errors.Is(err, errClosed) {
		s.onLoss()
	}
	s.cond.Broadcast()
}

// Wait returns when e has passed, with its error. A cancelled caller is
// released at once; the work goes on. A session that is lost has no work.
func (s *session) Wait(ctx context.Context, e engine.Event) error {
	stop := context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.cond.Broadcast()
	})
	defer stop()
	s.mu.Lock()
	defer s.mu.Unlock()
	for !s.hasPassed(e) && ctx.Err() == nil {
		switch {
		case s.dead != nil:
			return s.dead
		case s.closed:
			return errClosed
		}
		s.cond.Wait()
	}
	if !s.hasPassed(e) {
		return context.Cause(ctx)
	}
	return s.errs[e]
}

// hasPassed needs s.mu.
func (s *session) hasPassed(e engine.Event) bool { return e == 0 || s.passed[e&1] >= e }

// Took is how long a passed event kept the device, by the device's own clock
// where it has one.
func (s *session) Took(e engine.Event) (time.Duration, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d, ok := s.took[e]
	return d, ok
}

// Memory is what PyTorch says it holds of the device: now, at the most since
// Open, and with what it keeps for later. Fixed is what its libraries keep, which
// is in the others.
type Memory struct{ Allocated, Peak, Reserved, Fixed tensor.Bytes }

// Measured asks PyTorch how much of the device it holds.
func (s *session) Measured(ctx context.Context) (Memory, error) {
	a, err := s.worker.ask(ctx, map[string]any{"op": "stat", "s": s.id}, nil)
	return Memory{tensor.Bytes(a.Allocated), tensor.Bytes(a.Peak), tensor.Bytes(a.Reserved), s.fixed}, err
}

// closeFor bounds the wait for what runs when a session is closed.
const closeFor = 10 * time.Minute

// Close ends the queues after what is running. Buffers that were handed out
// keep their host's memory until freed.
func (s *session) Close() error {
	s.mu.Lock()
	if s.closed {
		s.mu.Unlock()
		return nil
	}
	s.closed = true
	dead := s.dead
	s.cond.Broadcast()
	s.mu.Unlock()
	s.runCallbacks()
	var err error
	if dead == nil {
		ctx, cancel := context.WithTimeout(context.Background(), closeFor)
		defer cancel()
		_, err = s.worker.ask(ctx, map[string]any{"op": "close", "s": s.id}, nil)
	}
	for q := range s.relays {
		s.relays[q].close()
	}
	s.worker.mu.Lock()
	delete(s.worker.sessions, s.id)
	s.worker.mu.Unlock()
	if errors.Is(err, engine.ErrLost) {
		return nil // there is nothing left to close
	}
	return err
}
