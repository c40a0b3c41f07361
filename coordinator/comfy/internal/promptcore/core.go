// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package promptcore

// State is the phase of a prompt's life.
type State uint8

// States of a prompt. It holds a lease from Running to Committing.
const (
	Accepting   State = iota // its body and record are being stored
	Waiting                  // the scheduler may choose it
	SetAside                 // it waits, but its body cannot be read
	Withdrawing              // its record is being deleted, so it cannot start
	Running
	Stopping   // it runs, and has been interrupted
	Requeuing  // its worker was lost, and the attempt is being recorded
	Storing    // its history entry is being stored
	Committing // its record is being replaced by the history entry
	Ended
	Suspended // the server stopped after the prompt had started; the next server continues it
)

// String returns the name of the state.
func (s State) String() string {
	return [...]string{"Accepting", "Waiting", "SetAside", "Withdrawing", "Running", "Stopping", "Requeuing", "Storing", "Committing", "Ended", "Suspended"}[s]
}

// IsWaiting reports whether the prompt waits for a worker.
func (s State) IsWaiting() bool { return s == Waiting || s == SetAside }

// IsRunning reports whether clients see the prompt as running.
func (s State) IsRunning() bool { return s.HoldsLease() || s == Suspended }

// HoldsLease reports whether the prompt holds a worker.
func (s State) HoldsLease() bool { return s >= Running && s <= Committing }

// Prompt is the state of one prompt. Its zero value is a new prompt.
type Prompt struct {
	state    State
	attempts int
}

// State returns the prompt's state.
func (p Prompt) State() State { return p.state }

// Attempts returns the number of workers that were lost with the prompt.
func (p Prompt) Attempts() int { return p.attempts }

// Rules are the settings of a queue.
type Rules struct {
	// MaxAttempts is the number of lost workers at which a prompt fails.
	MaxAttempts int
}

// Record is the part of a stored prompt that decides how it continues after a restart.
type Record struct {
	Attempts      int
	IsInterrupted bool
	IsAdoptable   bool // it has a checkpoint, and the backend can adopt runs
	IsKeyLost     bool // it needs the key of a paid service, which was not stored
}

// Restore returns the state of a prompt that an earlier server stored, and the actions that resume it.
func Restore(r Record) (Prompt, []Action) {
	p := Prompt{attempts: r.Attempts}
	var actions []Action
	switch {
	case r.IsAdoptable && r.IsInterrupted:
		actions = p.enter(Stopping, Admit, Adopt, InterruptLease)
	case r.IsAdoptable:
		actions = p.enter(Running, Admit, Adopt)
	case r.IsInterrupted:
		actions = p.enter(Stopping, Admit, AbortInterrupted)
	case r.IsKeyLost:
		actions = p.enter(Running, Admit, AbortKeyLost)
	default:
		actions = p.enter(Waiting, Admit, Enqueue)
	}
	return p, actions
}

// Step applies one event and returns the actions to perform, in order. An event that does not
// concern the present state changes nothing and returns no action.
func (p *Prompt) Step(rules Rules, e Event) []Action {
	if e == Cancel {
		if e = Interrupt; p.state.IsWaiting() {
			e = Withdraw
		}
	}
	if e == Shutdown && p.state.HoldsLease() {
		return p.enter(Suspended, ReleaseLease)
	}
	switch p.state {
	case Accepting, Waiting, SetAside, Withdrawing:
		return p.stepQueued(e)
	case Running, Stopping, Requeuing:
		return p.stepStarted(rules, e)
	default:
		return p.stepEnding(e)
	}
}

func (p *Prompt) enter(s State, actions ...Action) []Action {
	p.state = s
	return actions
}

// input is a row of the decision table.
type input struct {
	state State
	event Event
}

func (p *Prompt) stepQueued(e Event) []Action {
	switch (input{p.state, e}) {
	case input{Accepting, Accepted}:
		return p.enter(Waiting, Admit, Enqueue, ReportQueued)
	case input{Accepting, Refused}:
		return p.enter(Ended, Unreserve)
	case input{Waiting, Reserved}:
		return p.enter(Running, Dequeue, Run)
	case input{Waiting, ReadFailed}:
		return p.enter(SetAside, Hide)
	case input{SetAside, ReadRecovered}:
		return p.enter(Waiting, Unhide)
	case input{Waiting, Withdraw}, input{SetAside, Withdraw}:
		return p.enter(Withdrawing, Dequeue, StartWithdrawal)
	case input{Withdrawing, Withdrawn}:
		return p.enter(Ended, Forget, ReportWithdrawn)
	case input{Withdrawing, WithdrawalFailed}:
		return p.enter(Waiting, Enqueue)
	}
	return nil
}

func (p *Prompt) stepStarted(rules Rules, e Event) []Action {
	switch (input{p.state, e}) {
	case input{Running, Save}, input{Requeuing, Save}:
		return []Action{WriteRecord}
	case input{Stopping, Save}:
		return []Action{WriteInterrupt}
	case input{Running, Interrupt}, input{Stopping, Interrupt}:
		return p.enter(Stopping, InterruptLease, WriteInterrupt)
	case input{Running, RunEnded}, input{Stopping, RunEnded}:
		return p.enter(Storing, StoreOutcome)
	case input{Stopping, WorkerLost}, input{Stopping, NotStarted}:
		return p.enter(Storing, StoreInterruption)
	case input{Running, WorkerLost}:
		if p.attempts++; p.attempts >= rules.MaxAttempts {
			return p.enter(Storing, StoreLoss)
		}
		return p.enter(Requeuing, StartRequeue)
	case input{Running, NotStarted}:
		return p.enter(Requeuing, StartRequeue)
	case input{Requeuing, Interrupt}:
		return p.enter(Storing, WriteInterrupt, StoreInterruption)
	case input{Requeuing, Requeued}:
		// The lease is held until now, or the next prompt would take this one's place.
		return p.enter(Waiting, ReleaseLease, Enqueue, ReportRequeued)
	}
	return nil
}

func (p *Prompt) stepEnding(e Event) []Action {
	switch (input{p.state, e}) {
	case input{Storing, Interrupt}:
		// The interrupt cannot change the outcome. It is recorded so that the prompt does not run again
		// if a crash loses the outcome.
		return []Action{WriteInterrupt}
	case input{Storing, OutcomeStored}:
		return p.enter(Committing, StartCommit)
	case input{Committing, Save}, input{Committing, Interrupt}:
		// The record may be deleted already, so an interrupt is made durable by the end itself.
		return []Action{WriteOutcome}
	case input{Committing, Committed}:
		return p.enter(Ended, ReportOutcome, ReleaseLease, Forget, Archive)
	case input{Suspended, Interrupt}, input{Suspended, Save}:
		return []Action{RefuseWrite}
	}
	return nil
}
