// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"cmp"
	"crypto/rand"
	"log/slog"
	"slices"
	"sort"
	"sync"
	"time"
)

// Record is an event with its place in a journal.
type Record struct {
	Sequence uint64 // from 1, without gaps
	Time     time.Time
	Event    Event
}

const (
	keptEvents = 2000 // that people watch
	keptSteps  = 500  // debug: those that come with every step
	keptOfKind = 50   // of each kind, after events of other kinds have evicted them
)

// Journal holds the newest events of a process for its readers. The events of every step do not
// evict the others, and a flood of one kind does not evict the newest events of another kind.
type Journal struct {
	mu    sync.Mutex
	last  uint64
	watch ring
	steps ring
	rare  map[string]*ring // by kind: records that another kind evicted from watch
	newer chan struct{}    // closed with the next event; nil while nobody waits
	name  string           // as Incarnation has it; empty until then
}

// Incarnation tells this journal from that of a process before this one, whose sequences
// were others.
func (j *Journal) Incarnation() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.name == "" {
		j.name = rand.Text()
	}
	return j.name
}

// Emit keeps an event; it is a Sink.
func (j *Journal) Emit(e Event) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.last++
	r := Record{j.last, time.Now(), e}
	if e.Level() < slog.LevelInfo {
		j.steps.add(r, keptSteps)
	} else if old, evicted := j.watch.add(r, keptEvents); evicted && old.Event.Kind() != e.Kind() {
		j.keepRare(old)
	}
	if j.newer != nil {
		close(j.newer)
		j.newer = nil
	}
}

// keepRare keeps an evicted record in the ring of its kind. The caller holds j.mu.
func (j *Journal) keepRare(r Record) {
	kind := r.Event.Kind()
	if j.rare == nil {
		j.rare = map[string]*ring{}
	}
	if j.rare[kind] == nil {
		j.rare[kind] = &ring{}
	}
	j.rare[kind].add(r, keptOfKind)
}

// After are the events after a sequence that are still there, oldest first, those of
// debug level only if asked for, and the sequence of the newest of all.
func (j *Journal) After(sequence uint64, all bool) (out []Record, last uint64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	out = j.watch.after(sequence)
	sorted := len(out)
	for _, r := range j.rare {
		out = append(out, r.after(sequence)...)
	}
	if all {
		out = append(out, j.steps.after(sequence)...)
	}
	if len(out) > sorted {
		slices.SortFunc(out, func(a, b Record) int { return cmp.Compare(a.Sequence, b.Sequence) })
	}
	return out, j.last
}

// Newer is closed when there are events after a sequence.
func (j *Journal) Newer(sequence uint64) <-chan struct{} {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.last > sequence {
		there := make(chan struct{})
		close(there)
		return there
	}
	if j.newer == nil {
		j.newer = make(chan struct{})
	}
	return j.newer
}

// ring is the newest records, in order of their sequence.
type ring struct {
	records []Record
	first   int // the oldest, once it is full
}

// add appends a record. If the ring is full, it evicts and returns the oldest one.
func (r *ring) add(e Record, most int) (old Record, evicted bool) {
	if len(r.records) < most {
		r.records = append(r.records, e)
		return Record{}, false
	}
	old, r.records[r.first] = r.records[r.first], e
	r.first = (r.first + 1) % most
	return old, true
}

func (r *ring) after(sequence uint64) []Record {
	n := len(r.records)
	skip := sort.Search(n, func(i int) bool { return r.records[(r.first+i)%n].Sequence > sequence })
	out := make([]Record, 0, n-skip)
	for i := skip; i < n; i++ {
		out = append(out, r.records[(r.first+i)%n])
	}
	return out
}
