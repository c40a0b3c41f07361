// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package records is the interface between the prompt queue and the database that holds its
// small records. It also groups concurrent writes into few transactions (group commit).
//
// coordinator/comfy imports it, as does store, which implements Store. It must not import either.
//
// # Records of the queue
//
// Only the dispatcher writes them, in fenced transactions. The fencing token is the revision of the
// cluster's key dispatchers/<queue>. The dispatcher also compacts the embedded etcd.
//
//   - prompts/<sequence>: a queued or running prompt, with its ids, number, body digest, attempts
//     and id on the worker.
//   - outputs/<sequence>/<node>: an output of such a prompt that its client has received.
//   - history/<sequence>: the digest of a history entry, or the entry itself if the blob store has
//     refused it. One transaction writes it and deletes the prompt.
//   - batches/...: each batch and its progress.
//   - state/number and state/paused: the next prompt number, and the pause.
//   - state/routes and state/storage-version: the allowed path prefixes of node packs' routes, and the format's version.
//   - commit: the last transaction's id, by which a retry learns its outcome.
package records

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// Limits of one transaction.
const (
	MaxChanges = 1000
	MaxBytes   = 1 << 20
)

// overhead is the number of bytes that the database adds to each record.
const overhead = 96

// ErrFenced means that another coordinator has taken the queue over. No later write succeeds.
var ErrFenced = errors.New("another coordinator has taken over the queue")

// Change writes one record. A nil Value deletes it.
type Change struct {
	Key   string
	Value []byte
}

// Size returns the bytes that the record counts against Store.Capacity.
func (c Change) Size() int64 { return int64(len(c.Key) + len(c.Value) + overhead) }

// Store holds the records of one dispatcher's term. It is safe for concurrent use.
type Store interface {
	// List calls fn for each record whose key has the prefix, in the order of keys.
	List(ctx context.Context, prefix string, fn func(key string, value []byte) error) error
	// Commit applies all changes or none. Their keys are distinct. It retries while the outcome
	// is unknown, so an error means that nothing was applied, unless the error is ErrFenced
	// or ctx has ended.
	Commit(ctx context.Context, changes []Change) error
	// Capacity returns how many bytes all records may take. It is 0 while the database is nearly full.
	Capacity(ctx context.Context) int64
}

// Writer commits changes in the order of Submit. Changes that arrive during one transaction
// share the next one. A nil Writer accepts and discards everything.
type Writer struct {
	commit func([]Change) error

	mu      sync.Mutex
	waiting []*group
	isBusy  bool      // a goroutine commits the waiting groups
	began   time.Time // of the current transaction; zero without one
}

// group is one transaction.
type group struct {
	changes []Change
	index   map[string]int // into changes, by key
	bytes   int64
	done    chan struct{}
	err     error // set before done is closed
}

// NewWriter returns a Writer that calls commit for one transaction at a time.
func NewWriter(commit func([]Change) error) *Writer { return &Writer{commit: commit} }

// Receipt is the pending result of Submit.
type Receipt struct{ groups []*group }

// Wait returns when all transactions have ended, with the first error.
func (r Receipt) Wait() (err error) {
	for _, g := range r.groups {
		if <-g.done; err == nil {
			err = g.err
		}
	}
	return err
}

// Submit queues changes and does not block, so it may be called under the lock that orders them.
// Changes within MaxChanges and MaxBytes are atomic. More are split over several transactions.
func (w *Writer) Submit(changes ...Change) (r Receipt) {
	if w == nil || len(changes) == 0 {
		return r
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(changes) > 0 {
		n, bytes := fitting(changes)
		g := w.groupFor(n, bytes)
		for _, c := range changes[:n] {
			g.add(c)
		}
		r.groups, changes = append(r.groups, g), changes[n:]
	}
	if !w.isBusy {
		w.isBusy = true
		go w.drain()
	}
	return r
}

// Delay returns how long the current transaction has taken so far, or 0 if there is none.
func (w *Writer) Delay() time.Duration {
	if w == nil {
		return 0
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.began.IsZero() {
		return 0
	}
	return time.Since(w.began)
}

// fitting returns how many of the first changes fit into one transaction, at least one, and their size.
func fitting(changes []Change) (n int, bytes int64) {
	for n < min(len(changes), MaxChanges) && (n == 0 || bytes+changes[n].Size() <= MaxBytes) {
		bytes += changes[n].Size()
		n++
	}
	return n, bytes
}

// groupFor returns the last waiting group if the changes fit into it, or else a new one. w.mu is held.
func (w *Writer) groupFor(n int, bytes int64) *group {
	if len(w.waiting) > 0 {
		if g := w.waiting[len(w.waiting)-1]; len(g.changes)+n <= MaxChanges && g.bytes+bytes <= MaxBytes {
			return g
		}
	}
	g := &group{index: map[string]int{}, done: make(chan struct{})}
	w.waiting = append(w.waiting, g)
	return g
}

// add appends a change, or replaces an earlier change of the same key.
func (g *group) add(c Change) {
	g.bytes += c.Size()
	if i, ok := g.index[c.Key]; ok {
		g.changes[i] = c
		return
	}
	g.index[c.Key] = len(g.changes)
	g.changes = append(g.changes, c)
}

func (w *Writer) drain() {
	for {
		w.mu.Lock()
		if len(w.waiting) == 0 {
			w.isBusy, w.began = false, time.Time{}
			w.mu.Unlock()
			return
		}
		g := w.waiting[0]
		w.waiting, w.began = slices.Delete(w.waiting, 0, 1), time.Now()
		w.mu.Unlock()
		g.err = w.commit(g.changes)
		close(g.done)
	}
}
