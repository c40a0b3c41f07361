// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package history records the events of the whole cluster on a coordinator's disk, and explains
// them as the entries of the dashboard's History view.
//
// Every coordinator reads the journals of all processes through eventstream, so an emitter never
// waits for the history and etcd holds none of it.
//
// The coordinator and coordinator/web import it.
package history

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxRecords = 4000
	maxCursors = 4096 // processes whose position is remembered

	// Similar events that are less than foldGap apart form a burst. The first foldAfter events of
	// a burst get a record each. Later ones are folded into the last record, for up to foldSpan.
	foldGap   = time.Minute
	foldAfter = 3
	foldSpan  = 10 * time.Minute
)

// cursor is the newest recorded event of one process.
type cursor struct {
	Position  uint64 `json:"position"`
	UnixNanos int64  `json:"unix_nanos"`
}

// burst is a run of similar events.
type burst struct {
	lastID string
	length int
}

// Log is the bounded history. It is safe for concurrent use.
type Log struct {
	mu      sync.Mutex
	records map[string]*record  // by id; a record is replaced, never modified
	classes map[string][]string // ids by record.class, oldest first
	bursts  map[string]burst    // by record.subject
	cursors map[string]cursor   // by process
	unsaved map[string]bool     // ids
	changed chan struct{}
	entries []Entry // cache of explain; nil after a change
	saveErr error   // of the last write
}

// New returns an empty history.
func New() *Log {
	return &Log{
		records: map[string]*record{}, classes: map[string][]string{}, bursts: map[string]burst{},
		cursors: map[string]cursor{}, unsaved: map[string]bool{}, changed: make(chan struct{}),
	}
}

// Changed returns a channel that is closed at the next change.
func (l *Log) Changed() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.changed
}

// Add records the events that it has not seen before.
func (l *Log) Add(events []*pb.EventRecord) {
	l.mu.Lock()
	defer l.mu.Unlock()
	// The cursors move only afterwards, because the events are ordered by time and a clock may jump.
	var fresh []*record
	for _, e := range events {
		if process, position := locate(e); position > l.cursors[process].Position {
			fresh = append(fresh, newRecord(e))
		}
	}
	for _, r := range fresh {
		l.fold(r)
		l.put(r)
		l.unsaved[r.ID] = true
	}
	if len(fresh) > 0 {
		l.trim()
		l.notify()
	}
}

// fold gives a new record its id. That is the id of an earlier record if r replaces it.
// The caller holds l.mu.
func (l *Log) fold(r *record) {
	subject := r.subject()
	r.ID = recordID(r.First, subject, 0)
	if r.Repeats > 0 { // another coordinator has folded it
		return
	}
	b := l.bursts[subject]
	last := l.records[b.lastID]
	if last == nil || time.Duration(r.Time-last.Time).Abs() >= foldGap {
		b = burst{}
	}
	switch {
	case b.length >= foldAfter && time.Duration(r.Time-last.First) < foldSpan:
		r.ID, r.First, r.Repeats = last.ID, last.First, last.Repeats+1
	case l.records[r.ID] != nil: // a coarse clock gave two events one time
		r.ID = recordID(r.First, subject, r.Sequence)
	}
	if len(l.bursts) >= maxRecords {
		clear(l.bursts)
	}
	l.bursts[subject] = burst{r.ID, b.length + 1}
}

// put stores a record and moves its process's cursor. The caller holds l.mu.
func (l *Log) put(r *record) {
	if l.records[r.ID] == nil {
		class := r.class()
		l.classes[class] = append(l.classes[class], r.ID)
	}
	l.records[r.ID] = r
	process, position := locate(r.event())
	l.advance(process, cursor{position, r.Time})
}

func (l *Log) advance(process string, to cursor) {
	if to.Position > l.cursors[process].Position {
		l.cursors[process] = to
	}
}

// trim enforces the bounds. It evicts the oldest record of the largest class, so that frequent
// events never evict rare ones. The caller holds l.mu.
func (l *Log) trim() {
	for len(l.records) > maxRecords {
		largest := ""
		for class, ids := range l.classes {
			if len(ids) > len(l.classes[largest]) {
				largest = class
			}
		}
		ids := l.classes[largest]
		delete(l.records, ids[0])
		delete(l.unsaved, ids[0])
		if l.classes[largest] = ids[1:]; len(ids) == 1 {
			delete(l.classes, largest)
		}
	}
	if len(l.cursors) > maxCursors {
		byAge := slices.SortedFunc(maps.Keys(l.cursors), func(a, b string) int { return cmp.Compare(l.cursors[a].UnixNanos, l.cursors[b].UnixNanos) })
		for _, process := range byAge[:len(byAge)-maxCursors*3/4] {
			delete(l.cursors, process)
		}
	}
}

// notify wakes the readers. The caller holds l.mu.
func (l *Log) notify() {
	l.entries = nil
	close(l.changed)
	l.changed = make(chan struct{})
}

// sorted returns all records, oldest first. The caller holds l.mu.
func (l *Log) sorted() []*record {
	return slices.SortedFunc(maps.Values(l.records), func(a, b *record) int {
		return cmp.Or(cmp.Compare(a.First, b.First), cmp.Compare(a.Sequence, b.Sequence), cmp.Compare(a.ID, b.ID))
	})
}

// Events returns the recorded events, oldest first.
func (l *Log) Events() []*pb.EventRecord {
	l.mu.Lock()
	defer l.mu.Unlock()
	events := make([]*pb.EventRecord, 0, len(l.records))
	for _, r := range l.sorted() {
		events = append(events, r.event())
	}
	return events
}

// Complete returns the events of the processes' journals together with the recorded events that
// the journals no longer have, ordered by time.
func (l *Log) Complete(current []*pb.EventRecord) []*pb.EventRecord {
	type place struct {
		process  string
		position uint64
	}
	inJournal := map[place]bool{}
	for _, e := range current {
		process, position := locate(e)
		inJournal[place{process, position}] = true
	}
	past := slices.DeleteFunc(l.Events(), func(e *pb.EventRecord) bool {
		process, position := locate(e)
		return inJournal[place{process, position}]
	})
	all := slices.Concat(past, current)
	slices.SortStableFunc(all, func(a, b *pb.EventRecord) int { return cmp.Compare(a.GetUnixNanos(), b.GetUnixNanos()) })
	return all
}

// Entries returns all entries, newest first. The caller must not modify them.
func (l *Log) Entries() []Entry {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.entries == nil {
		l.entries = explain(l.sorted())
	}
	return l.entries
}
