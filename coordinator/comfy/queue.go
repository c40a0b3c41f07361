// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"encoding/json/jsontext"
	"slices"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
	"github.com/distorch/distorch/coordinator/farm/schedule"
)

// entry is a pending or running prompt. It holds what its record has, and caches its body.
type entry struct {
	// These fields do not change once the entry is queued.
	id        string
	number    jsontext.Value // as the client sees it
	order     float64        // the number
	seq       uint64         // among equal numbers, the first queued goes first
	owner     string         // the Caller that submitted it
	fileOwner string         // see Prompt.Owner
	client    string
	hasClient bool
	created   time.Time
	workflow  jsontext.Value // the id of the workflow in extra_data, or nil
	batch     string         // empty outside a batch
	index     int            // in the batch
	demand    string         // see demandKey
	work      schedule.Work
	needsKey  bool             // a node uses the key of a paid service, which is never stored
	digest    documents.Digest // of the body; empty in a batch

	size       int64     // bytes that the entry holds with its body
	recordSize int64     // bytes of its record
	files      []FileRef // that it names; nil once they are pinned

	body atomic.Pointer[body] // nil until loadBody has read it

	// stall is the storage failure that holds up a started prompt, or nil.
	stall atomic.Pointer[stall]

	// The remaining fields are guarded by driver.mu.
	life       promptcore.Prompt          // only the driver steps it
	delivered  map[string]deliveredOutput // outputs that the client has received, by node; see setDelivered
	outputs    outputRecords              // of delivered; only the prompt's run changes it
	lease      Lease                      // nil unless the state holds a lease
	run        *run                       // the latest attempt; nil while it waits
	worker     string                     // while it runs
	checkpoint []byte                     // see Journal.Checkpoint
	node       string                     // the display id of the node that runs, or ""
	// interruptedAtRetry is how often its batch had been retried at the first interrupt, or nil.
	interruptedAtRetry *int

	scheduling
}

// isPending reports whether the entry waits for a worker.
func (e *entry) isPending() bool { return e.life.State().IsWaiting() }

func before(a, b *entry) int {
	return cmp.Or(cmp.Compare(a.order, b.order), cmp.Compare(a.seq, b.seq))
}

// queue holds pending and running prompts. It is not safe for use by several at once.
type queue struct {
	pendingSet
	running []*entry // in the order in which they began
	byID    map[string][]*entry
	seq     uint64

	reserved    int   // entries that accept is storing
	bytes       int64 // of all entries, reserved ones too
	recordBytes int64 // of their records
}

func newQueue(cfg Config) *queue {
	return &queue{pendingSet: newPendingSet(cfg, schedule.NewTimes()), byID: map[string][]*entry{}}
}

// remaining is what exec_info.queue_remaining says.
func (q *queue) remaining() int { return q.pending + len(q.running) }

// count adds an entry to the totals that are limited.
func (q *queue) count(e *entry) {
	q.bytes += e.size
	q.recordBytes += e.recordSize
}

func (q *queue) uncount(e *entry) {
	q.bytes -= e.size
	q.recordBytes -= e.recordSize
}

// apply performs the part of an action that changes the queue's lists.
func (q *queue) apply(e *entry, action promptcore.Action) {
	switch action {
	case promptcore.Admit:
		q.byID[e.id] = append(q.byID[e.id], e)
	case promptcore.Enqueue:
		e.worker, e.checkpoint = "", nil
		q.push(e)
	case promptcore.Dequeue:
		q.unqueue(e)
	case promptcore.Hide:
		q.order.Remove(e.plan)
	case promptcore.Unhide:
		delete(q.unreadable, e)
		q.order.Add(e.plan)
	case promptcore.Run:
		e.worker = e.lease.Worker()
		q.running = append(q.running, e)
	case promptcore.ReleaseLease:
		e.lease, e.node = nil, ""
		if !e.life.State().IsRunning() {
			q.running = slices.DeleteFunc(q.running, func(r *entry) bool { return r == e })
		}
	case promptcore.Forget:
		q.drop(e)
	}
}

// drop forgets an entry that is neither pending nor running.
func (q *queue) drop(e *entry) {
	same := slices.DeleteFunc(q.byID[e.id], func(o *entry) bool { return o == e })
	if len(same) == 0 {
		delete(q.byID, e.id)
		return
	}
	q.byID[e.id] = same
}

// unsorted returns the pending entries in any order. They can be sorted without driver.mu.
func (q *queue) unsorted() []*entry {
	out := make([]*entry, 0, q.pending)
	for _, same := range q.byID {
		for _, e := range same {
			if e.isPending() {
				out = append(out, e)
			}
		}
	}
	return out
}
