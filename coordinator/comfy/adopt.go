// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
)

// Journal is the Sink of a Server with durable records. A lease uses it to make its run adoptable: a later
// Server can then continue to follow the prompt on the same worker. The sinks of a Server with records in memory,
// and of the parts of a divided prompt, are no journals.
type Journal interface {
	// Prompt returns the prompt that runs.
	Prompt() *Prompt
	// Checkpoint durably stores the JSON that Backend.Adopt needs. It fails only when ctx ends.
	// Once it has succeeded, a Run whose context ends must leave the prompt on the worker.
	Checkpoint(ctx context.Context, state json.RawMessage) error
	// IsDelivered reports whether an earlier run has delivered the output of a node.
	IsDelivered(node string) bool
	// Recall adds a frame from the start of an adopted run to the history. No client receives it.
	Recall(m Message)
}

// ErrNotStarted is the error of an adopted run whose prompt never reached the worker. The prompt
// is queued again, and no attempt is counted.
var ErrNotStarted = errors.New("the prompt did not reach its worker")

// endedLease holds no worker. It ends a restored prompt that must not run, with err.
type endedLease struct {
	worker string
	err    error
}

func (l endedLease) Worker() string                  { return l.worker }
func (l endedLease) Run(context.Context, Sink) error { return l.err }
func (endedLease) IsCut() bool                       { return false }
func (endedLease) Interrupt()                        {}
func (endedLease) Release()                          {}

// journal is the Sink of a run whose server has durable records.
type journal struct {
	*run
}

var _ Journal = journal{}

// Prompt implements Journal.
func (j journal) Prompt() *Prompt { return j.body.prompt }

// Checkpoint implements Journal.
func (j journal) Checkpoint(ctx context.Context, state json.RawMessage) error {
	j.update(func() { j.e.checkpoint = state })
	return j.d.save(ctx, j.e)
}

// IsDelivered implements Journal.
func (j journal) IsDelivered(node string) bool { return j.e.delivered[node].message != nil }

// Recall implements Journal.
func (j journal) Recall(m Message) {
	data, err := compact(m.Data)
	if err != nil || j.seen[m.Type] {
		return
	}
	if o, err := readObject(data); err == nil {
		j.keepMessage(m.Type, o, data)
	}
}
