// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"container/heap"
	"slices"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/documents"
	"github.com/distorch/distorch/internal/schedule"
)

// entry is a pending or running prompt. It holds what its record has, and caches its body.
type entry struct {
	// These fields do not change once the entry is queued.
	id        string
	number    jsontext.Value // as the client sees it
	order     float64        // the number
	seq       uint64         // among equal numbers, the first queued goes first
	owner     string         // the Caller that submitted it
	client    string
	hasClient bool
	created   time.Time
	workflow  jsontext.Value // the id of the workflow in extra_data, or nil
	batch     string         // empty outside a batch
	index     int            // in the batch
	demand    string         // see demandKey
	work      schedule.Work
	needsKey  bool             // a node uses the key of a paid service, which is never stored
	digest    documents.Digest // of the body; empty in a batch and without records

	size       int64     // bytes that the entry holds with its body
	recordSize int64     // bytes of its record
	files      []FileRef // that it names; nil once they are pinned

	body atomic.Pointer[body] // nil until loadBody has read it

	// The remaining fields are guarded by Server.mu.
	attempts    int                // workers lost with it
	told        map[string]*object // executed messages that the client has, by node; only its run writes them
	lease       Lease              // while it runs
	worker      string             // while it runs
	checkpoint  []byte             // see Journal.Checkpoint
	adopted     bool               // an earlier server began its run
	interrupted bool
	isEnding    bool   // the deletion of its record has been submitted
	waits       bool   // it was said that no worker can run it
	node        string // the display id of the node that runs, or ""

	group *group
	place int // in the group's heap
}

// isPending reports whether the entry waits for a worker.
func (e *entry) isPending() bool { return e.group != nil }

func (e *entry) markTold(node string, executed *object) {
	if e.told == nil {
		e.told = map[string]*object{}
	}
	e.told[node] = executed
}

func before(a, b *entry) int {
	return cmp.Or(cmp.Compare(a.order, b.order), cmp.Compare(a.seq, b.seq))
}

// group is the pending prompts that want the same classes and choices: where the
// first of them finds no worker, none does.
type group struct {
	key     string
	entries heapOf[*entry]
	blocked bool // no worker was free for it since the last change of the workers
	place   int  // in queue.ready, or -1
}

// queue holds pending and running prompts. It is not safe for use by several at once.
type queue struct {
	groups  map[string]*group
	ready   heapOf[*group] // groups that are not blocked
	pending int
	running []*entry // in the order in which they began
	byID    map[string][]*entry
	seq     uint64

	reserved    int   // entries that accept is storing
	bytes       int64 // of all entries, reserved ones too
	recordBytes int64 // of their records
}

func newQueue() *queue {
	return &queue{groups: map[string]*group{}, byID: map[string][]*entry{}}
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

// add queues a new entry.
func (q *queue) add(e *entry) {
	q.byID[e.id] = append(q.byID[e.id], e)
	q.push(e)
}

func (q *queue) push(e *entry) {
	key := e.demand
	g := q.groups[key]
	if g == nil {
		g = &group{key: key, place: -1}
		q.groups[key] = g
	}
	e.group = g
	heap.Push(&g.entries, e)
	q.pending++
	q.settle(g)
}

// settle puts a group where its entries and its state say that it belongs.
func (q *queue) settle(g *group) {
	switch {
	case len(g.entries) == 0:
		if g.place >= 0 {
			heap.Remove(&q.ready, g.place)
		}
		delete(q.groups, g.key)
	case g.blocked:
		if g.place >= 0 {
			heap.Remove(&q.ready, g.place)
		}
	case g.place >= 0:
		heap.Fix(&q.ready, g.place)
	default:
		heap.Push(&q.ready, g)
	}
}

// next is the prompt to find a worker for, or nil.
func (q *queue) next() *entry {
	if len(q.ready) == 0 {
		return nil
	}
	return q.ready[0].entries[0]
}

// block keeps the group of e from being asked for until unblock.
func (q *queue) block(e *entry) {
	if e.group != nil {
		e.group.blocked = true
		q.settle(e.group)
	}
}

func (q *queue) unblock() {
	for _, g := range q.groups {
		if g.blocked {
			g.blocked = false
			q.settle(g)
		}
	}
}

// start makes a pending entry a running one.
func (q *queue) start(e *entry, l Lease) {
	q.unqueue(e)
	e.lease, e.worker = l, l.Worker()
	q.running = append(q.running, e)
}

func (q *queue) unqueue(e *entry) {
	g := e.group
	heap.Remove(&g.entries, e.place)
	e.group = nil
	q.pending--
	q.settle(g)
}

// again puts a running entry back to where its number says.
func (q *queue) again(e *entry) {
	q.stop(e)
	q.push(e)
}

func (q *queue) stop(e *entry) {
	e.lease, e.node = nil, ""
	q.running = slices.DeleteFunc(q.running, func(r *entry) bool { return r == e })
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

// list is the pending entries, the next to run first.
func (q *queue) list() []*entry {
	out := make([]*entry, 0, q.pending)
	for _, g := range q.groups {
		out = append(out, g.entries...)
	}
	slices.SortFunc(out, before)
	return out
}

func (e *entry) first() *entry { return e }
func (e *entry) at() *int      { return &e.place }
func (g *group) first() *entry { return g.entries[0] }
func (g *group) at() *int      { return &g.place }

// placed is what a heap orders by a prompt, and knows its place there: -1 outside.
type placed interface {
	first() *entry
	at() *int
}

type heapOf[T placed] []T

func (h heapOf[T]) Len() int           { return len(h) }
func (h heapOf[T]) Less(i, j int) bool { return before(h[i].first(), h[j].first()) < 0 }
func (h heapOf[T]) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	*h[i].at(), *h[j].at() = i, j
}

// Push is heap's.
func (h *heapOf[T]) Push(x any) {
	v, _ := x.(T)
	*v.at() = len(*h)
	*h = append(*h, v)
}

// Pop is heap's.
func (h *heapOf[T]) Pop() any {
	last := len(*h) - 1
	v := (*h)[last]
	clear((*h)[last:])
	*h = (*h)[:last]
	*v.at() = -1
	return v
}
