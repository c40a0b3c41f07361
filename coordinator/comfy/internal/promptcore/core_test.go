// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package promptcore

import (
	"fmt"
	"strings"
	"testing"
)

var allEvents = []Event{
	Interrupt, Withdraw, Cancel, Reserved, ReadFailed, ReadRecovered, Shutdown, RunEnded, WorkerLost, NotStarted,
	Accepted, Refused, Save, Requeued, OutcomeStored, Committed, Withdrawn, WithdrawalFailed,
}

// decisions lists states, events, the next state and the actions. Every other pair does nothing.
const decisions = `
Accepting         | Accepted              | Waiting [Admit Enqueue ReportQueued]
Accepting         | Refused               | Ended [Unreserve]
Waiting           | Reserved              | Running [Dequeue Run]
Waiting           | ReadFailed            | SetAside [Hide]
SetAside          | ReadRecovered         | Waiting [Unhide]
Waiting SetAside  | Withdraw Cancel       | Withdrawing [Dequeue StartWithdrawal]
Withdrawing       | Withdrawn             | Ended [Forget ReportWithdrawn]
Withdrawing       | WithdrawalFailed      | Waiting [Enqueue]
Running           | Save                  | Running [WriteRecord]
Running Stopping  | Interrupt Cancel      | Stopping [InterruptLease WriteInterrupt]
Running Stopping  | RunEnded              | Storing [StoreOutcome]
Running           | WorkerLost NotStarted | Requeuing [StartRequeue]
Stopping          | Save                  | Stopping [WriteInterrupt]
Stopping          | WorkerLost NotStarted | Storing [StoreInterruption]
Requeuing         | Save                  | Requeuing [WriteRecord]
Requeuing         | Interrupt Cancel      | Storing [WriteInterrupt StoreInterruption]
Requeuing         | Requeued              | Waiting [ReleaseLease Enqueue ReportRequeued]
Storing           | Interrupt Cancel      | Storing [WriteInterrupt]
Storing           | OutcomeStored         | Committing [StartCommit]
Committing        | Save Interrupt Cancel | Committing [WriteOutcome]
Committing        | Committed             | Ended [ReportOutcome ReleaseLease Forget Archive]
Suspended         | Save Interrupt Cancel | Suspended [RefuseWrite]
Running Stopping Requeuing Storing Committing | Shutdown | Suspended [ReleaseLease]`

func TestDecisions(t *testing.T) {
	table := map[string]string{}
	for row := range strings.Lines(strings.TrimSpace(decisions)) {
		cells := strings.Split(row, "|")
		for state := range strings.FieldsSeq(cells[0]) {
			for event := range strings.FieldsSeq(cells[1]) {
				table[state+" "+event] = strings.TrimSpace(cells[2])
			}
		}
	}
	for state := range Suspended + 1 {
		for _, event := range allEvents {
			name := fmt.Sprint(state, " ", event)
			want, ok := table[name]
			if delete(table, name); !ok {
				want = state.String() + " []"
			}
			p := Prompt{state: state}
			actions := p.Step(Rules{MaxAttempts: 3}, event)
			if got := fmt.Sprint(p.State(), actions); got != want {
				t.Errorf("%s: got %s, want %s", name, got, want)
			}
		}
	}
	if len(table) > 0 {
		t.Errorf("rows with unknown names: %v", table)
	}
}

func TestAttempts(t *testing.T) {
	for _, tc := range []struct {
		before Prompt
		event  Event
		want   string
	}{
		{Prompt{Running, 1}, WorkerLost, "Requeuing 2 [StartRequeue]"},
		{Prompt{Running, 2}, WorkerLost, "Storing 3 [StoreLoss]"},
		{Prompt{Running, 7}, WorkerLost, "Storing 8 [StoreLoss]"}, // the limit was lowered at a restart
		{Prompt{Running, 2}, NotStarted, "Requeuing 2 [StartRequeue]"},
		{Prompt{Stopping, 2}, WorkerLost, "Storing 2 [StoreInterruption]"},
	} {
		p := tc.before
		actions := p.Step(Rules{MaxAttempts: 3}, tc.event)
		if got := fmt.Sprint(p.State(), p.Attempts(), actions); got != tc.want {
			t.Errorf("%v after %s: got %s, want %s", tc.before, tc.event, got, tc.want)
		}
	}
}

func TestRestore(t *testing.T) {
	for record, want := range map[Record]string{
		{Attempts: 2}:                            "Waiting 2 [Admit Enqueue]",
		{IsAdoptable: true}:                      "Running 0 [Admit Adopt]",
		{IsAdoptable: true, IsKeyLost: true}:     "Running 0 [Admit Adopt]",
		{IsAdoptable: true, IsInterrupted: true}: "Stopping 0 [Admit Adopt InterruptLease]",
		{IsInterrupted: true}:                    "Stopping 0 [Admit AbortInterrupted]",
		{IsInterrupted: true, IsKeyLost: true}:   "Stopping 0 [Admit AbortInterrupted]",
		{IsKeyLost: true}:                        "Running 0 [Admit AbortKeyLost]",
	} {
		p, actions := Restore(record)
		if got := fmt.Sprint(p.State(), p.Attempts(), actions); got != want {
			t.Errorf("%+v: got %s, want %s", record, got, want)
		}
	}
}
