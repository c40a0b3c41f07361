// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package promptcore

// Action is an instruction that Step returns for package comfy to perform.
type Action string

// Actions on the queue's lists.
const (
	// Admit makes the prompt known by its id.
	Admit Action = "Admit"
	// Enqueue adds it to the waiting prompts, at the place of its number.
	Enqueue Action = "Enqueue"
	// Dequeue removes it from the waiting prompts.
	Dequeue Action = "Dequeue"
	// Hide removes a waiting prompt from the scheduler, so that it is not chosen.
	Hide Action = "Hide"
	// Unhide reverts Hide.
	Unhide Action = "Unhide"
	// Forget removes the prompt from the queue, and frees its body and its files.
	Forget Action = "Forget"
	// Unreserve frees the space of a prompt that was never admitted.
	Unreserve Action = "Unreserve"
)

// Actions on the lease. The first four start a run, which ends with RunEnded, WorkerLost, NotStarted or Shutdown.
const (
	// Run gives the prompt to the reserved worker.
	Run Action = "Run"
	// Adopt takes a lease for the run that an earlier server began, and follows that run.
	Adopt Action = "Adopt"
	// AbortInterrupted takes a lease without a worker, whose run ends as interrupted.
	AbortInterrupted Action = "AbortInterrupted"
	// AbortKeyLost takes a lease without a worker, whose run fails for lack of a key.
	AbortKeyLost Action = "AbortKeyLost"
	// InterruptLease asks the worker to stop.
	InterruptLease Action = "InterruptLease"
	// ReleaseLease frees the worker.
	ReleaseLease Action = "ReleaseLease"
)

// Writes. The sender of the event waits for them before it acknowledges a request.
const (
	// WriteRecord writes the prompt's record.
	WriteRecord Action = "WriteRecord"
	// WriteInterrupt writes the record, marked as interrupted.
	WriteInterrupt Action = "WriteInterrupt"
	// WriteOutcome replaces the record by the history entry in one transaction. It is idempotent.
	WriteOutcome Action = "WriteOutcome"
	// RefuseWrite fails the request, because the server has stopped.
	RefuseWrite Action = "RefuseWrite"
)

// Background work. Except for a withdrawal, it is retried until it succeeds or sends Shutdown.
const (
	// StartRequeue forgets the worker, sends Save until the write succeeds, and then sends Requeued.
	StartRequeue Action = "StartRequeue"
	// StoreOutcome stores the history entry of the run's own outcome in the blob store.
	StoreOutcome Action = "StoreOutcome"
	// StoreInterruption is StoreOutcome for an interrupted prompt whose run has no outcome.
	StoreInterruption Action = "StoreInterruption"
	// StoreLoss is StoreOutcome for a prompt that has used all of its attempts.
	StoreLoss Action = "StoreLoss"
	// StartCommit sends Save until the write succeeds, and then sends Committed.
	StartCommit Action = "StartCommit"
	// StartWithdrawal deletes the record.
	StartWithdrawal Action = "StartWithdrawal"
)

// Reports to clients and to the event log.
const (
	ReportQueued    Action = "ReportQueued"
	ReportRequeued  Action = "ReportRequeued"
	ReportWithdrawn Action = "ReportWithdrawn"
	// ReportOutcome sends the frame that ended the run. It precedes ReleaseLease, so that a client
	// hears of this prompt's end before the next prompt's start.
	ReportOutcome Action = "ReportOutcome"
	// Archive adds the prompt to the history and reports that it has left the queue.
	Archive Action = "Archive"
)
