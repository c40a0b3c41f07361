// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package promptcore

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

const simAttempts = 3

// world simulates the servers, the database and the workers of one prompt. Background work and writes
// complete in a random interleaving, and the writes of one server keep their order.
type world struct {
	t        *testing.T
	random   *rand.Rand
	isFaulty bool
	needsKey bool
	trace    []string
	covered  map[input]bool

	// The following fields outlive a server.
	record          *Record // nil: none is stored
	isDeleted       bool
	isOutcomeStored bool
	isCommitted     bool
	isInterrupted   bool // a client has an acknowledgement
	reports         int  // of the prompt's end

	server
}

// server is the state that a crash loses.
type server struct {
	prompt                      Prompt
	tasks, writes               []func()
	hasLease, hasCheckpoint     bool
	isAsked                     bool // the lease has been interrupted
	isKnown, isQueued, isHidden bool
	isStopped                   bool
}

func (w *world) check(ok bool, invariant string) {
	if !ok {
		w.t.Fatalf("violated: %s\n%s", invariant, strings.Join(w.trace, "\n"))
	}
}

func (w *world) fails() bool { return w.isFaulty && w.random.IntN(3) == 0 }

func (w *world) later(task func()) { w.tasks = append(w.tasks, task) }

// write queues a transaction, and calls done in the background with its result.
func (w *world) write(apply func(), done func(ok bool)) {
	w.writes = append(w.writes, func() {
		ok := !w.isStopped && !w.fails()
		if ok {
			apply()
		}
		w.later(func() { done(ok) })
	})
}

// send applies an event. It calls done with the result of the event's write, and reports whether there is one.
func (w *world) send(e Event, done func(ok bool)) (isWriting bool) {
	before := w.prompt.state
	actions := w.prompt.Step(Rules{MaxAttempts: simAttempts}, e)
	w.trace = append(w.trace, fmt.Sprint(before, " ", e, " ", actions))
	if len(actions) > 0 {
		w.covered[input{before, e}] = true
	}
	for _, a := range actions {
		switch a {
		case WriteRecord, WriteInterrupt, WriteOutcome:
			isWriting = true
			w.write(w.transaction(a), done)
		case RefuseWrite:
			isWriting = true
			w.later(func() { done(false) })
		default:
			w.perform(a)
		}
	}
	w.checkState()
	return isWriting
}

func (w *world) checkState() {
	s := w.prompt.State()
	w.check(w.hasLease == s.HoldsLease(), "the lease is held exactly in the states that say so")
	w.check(w.isQueued == s.IsWaiting() && w.isHidden == (s == SetAside), "the queue agrees with the state")
	w.check(w.isKnown == (s != Accepting && s != Ended), "a prompt is known until it ends")
	w.check(w.prompt.Attempts() <= simAttempts, "attempts are bounded")
	w.check(s != Stopping || w.isAsked, "an interrupt reaches the lease")
}

func (w *world) transaction(a Action) func() {
	if a == WriteOutcome {
		w.check(w.isOutcomeStored, "a blob is stored before the record that names it")
		return func() { w.record, w.isDeleted, w.isCommitted = nil, true, true }
	}
	r := Record{Attempts: w.prompt.Attempts(), IsInterrupted: a == WriteInterrupt, IsAdoptable: w.hasCheckpoint, IsKeyLost: w.needsKey}
	return func() {
		w.check(!w.isDeleted, "no write brings a deleted record back")
		w.check(r.IsInterrupted || !w.record.IsInterrupted, "no write drops an interrupt")
		w.check(r.Attempts >= w.record.Attempts, "no write drops an attempt")
		w.record = &r
	}
}

// save sends Save until its write succeeds or the server stops.
func (w *world) save(then func()) {
	done := func(ok bool) {
		switch {
		case ok:
			then()
		case w.isStopped:
			w.send(Shutdown, nil)
		default:
			w.save(then)
		}
	}
	if !w.send(Save, done) {
		then()
	}
}

func (w *world) perform(a Action) {
	switch a {
	case Admit, Forget:
		w.isKnown = a == Admit
	case Enqueue, Dequeue:
		w.check(w.isQueued == (a == Dequeue), "a prompt is in the queue once")
		w.isQueued, w.isHidden, w.hasCheckpoint = a == Enqueue, false, false
	case Hide, Unhide:
		w.isHidden = a == Hide
	case Run, Adopt, AbortInterrupted, AbortKeyLost:
		w.check(!w.hasLease, "a prompt holds one lease")
		w.check(a != Run || !w.isInterrupted, "no run starts after an acknowledged interrupt")
		w.check(!w.isDeleted, "no run starts after the end")
		w.hasLease, w.isAsked = true, a == AbortInterrupted
		w.later(func() { w.run(a) })
	case InterruptLease:
		w.check(w.hasLease, "a released lease is not used")
		w.isAsked = true
	case ReleaseLease:
		w.check(w.hasLease, "a lease is released once")
		w.hasLease = false
	case StartRequeue:
		w.hasCheckpoint = false
		w.later(func() { w.save(func() { w.send(Requeued, nil) }) })
	case StoreOutcome, StoreInterruption, StoreLoss:
		w.later(func() {
			if w.isStopped {
				w.send(Shutdown, nil)
				return
			}
			w.isOutcomeStored = true
			w.send(OutcomeStored, nil)
		})
	case StartCommit:
		w.later(func() { w.save(func() { w.send(Committed, nil) }) })
	case StartWithdrawal:
		w.write(func() { w.record, w.isDeleted = nil, true }, func(ok bool) { w.send(choose(ok, Withdrawn, WithdrawalFailed), nil) })
	case ReportOutcome:
		w.check(w.isCommitted && w.hasLease, "an outcome is reported after it is stored, and before the next prompt starts")
	case Archive, ReportWithdrawn:
		w.reports++
		w.check(w.isDeleted && w.reports == 1, "a prompt ends once, and durably")
	}
}

func choose(condition bool, then, otherwise Event) Event {
	if condition {
		return then
	}
	return otherwise
}

// run plays a lease: it may store checkpoints, and then returns a result.
func (w *world) run(a Action) {
	isOnWorker := a == Run || a == Adopt
	switch {
	case w.isStopped:
		w.send(Shutdown, nil)
	case isOnWorker && w.random.IntN(2) == 0:
		w.hasCheckpoint = true
		w.save(func() { w.run(a) })
	case w.isFaulty && isOnWorker && w.random.IntN(2) == 0:
		w.send(WorkerLost, nil)
	default:
		w.send(choose(w.fails(), NotStarted, RunEnded), nil)
	}
}

// restart replaces the server. Some of its writes still reach the database.
func (w *world) restart() {
	w.check(!w.isStopped || len(w.tasks)+len(w.writes) > 0 || !w.hasLease, "a server that stops releases its lease")
	for _, write := range w.writes[:w.random.IntN(len(w.writes)+1)] {
		write()
	}
	w.server, w.isOutcomeStored = server{prompt: Prompt{state: Ended}}, false
	if w.trace = append(w.trace, fmt.Sprintf("restart with %+v", w.record)); w.record == nil {
		return
	}
	var actions []Action
	w.prompt, actions = Restore(*w.record)
	w.hasCheckpoint = w.record.IsAdoptable
	for _, a := range actions {
		w.perform(a)
	}
	w.checkState()
}

// disturb lets a client, the blob store or the machine interfere.
func (w *world) disturb() {
	switch n := w.random.IntN(12); {
	case n == 0:
		w.restart()
	case n == 1:
		w.isStopped = true
	case n < 5:
		w.send([]Event{Interrupt, Cancel, Withdraw}[n-2], func(ok bool) { w.isInterrupted = w.isInterrupted || ok })
	default:
		w.send(choose(n%2 == 0, ReadFailed, ReadRecovered), nil)
	}
}

// advance completes one piece of work, and reports whether there was any.
func (w *world) advance() bool {
	switch n := w.random.IntN(len(w.tasks) + 1); {
	case len(w.writes) > 0 && n == len(w.tasks):
		write := w.writes[0]
		w.writes = w.writes[1:]
		write()
	case len(w.tasks) > 0:
		n %= len(w.tasks)
		task := w.tasks[n]
		w.tasks = slices.Delete(w.tasks, n, n+1)
		task()
	case w.isStopped:
		w.restart()
	case w.prompt.State().IsWaiting():
		w.send(choose(w.isHidden, ReadRecovered, Reserved), nil)
	default:
		return false
	}
	return true
}

func TestSimulation(t *testing.T) {
	covered := map[input]bool{}
	for seed := range uint64(20_000) {
		w := &world{t: t, random: rand.New(rand.NewPCG(seed, 0)), isFaulty: true, needsKey: seed%8 == 0, covered: covered}
		w.trace = []string{fmt.Sprint("seed ", seed)}
		w.write(func() { w.record = &Record{IsKeyLost: w.needsKey} }, func(ok bool) { w.send(choose(ok, Accepted, Refused), nil) })
		for range 60 {
			if w.random.IntN(3) == 0 {
				w.disturb()
			} else {
				w.advance()
			}
		}
		w.isFaulty = false
		for steps := 0; w.advance(); steps++ {
			w.check(steps < 1000, "a prompt ends once the faults stop")
		}
		w.check(w.prompt.State() == Ended && w.record == nil && !w.hasLease, "nothing is left of a prompt")
	}
	for state := range Suspended {
		for _, e := range allEvents {
			if p := (Prompt{state: state}); len(p.Step(Rules{}, e)) > 0 && !covered[input{state, e}] {
				t.Errorf("the simulation never sent %s in the state %s", e, state)
			}
		}
	}
}
