// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package holds tracks which cache entries the clients of one coordinator use or wait for.
// An entry with a hold is claimed in the store, and is therefore not evicted.
//
// The coordinator imports it. It is pure: the caller passes the time and locks the Table.
package holds

import (
	"maps"
	"slices"
	"time"
)

const (
	// idleTimeout ends a hold without requests, so that a crashed client frees the GPU.
	idleTimeout = 20 * time.Second
	// queueTimeout ends a hold without requests on an entry that waits for its turn.
	queueTimeout = 5 * time.Second
	// loadTimeout bounds how long loading extends a hold without requests.
	loadTimeout = 10 * time.Minute
	// switchTimeout ends a hold without requests whose client waits for another entry. Without it,
	// a sampling with two models would wait for itself. It is not zero, because two programs may
	// share a client's token.
	switchTimeout = 2 * time.Second
)

// Key names a hold.
type Key struct {
	Entry  string // name of the deployment; of a pair, the first one
	Client string // empty: an operator
	Run    string // empty: a reservation, which the client's next run takes over
}

// Phase is the state of an entry.
type Phase int

// Phases.
const (
	Ready   Phase = iota // or refused: nothing is in progress
	Loading              // being placed or loaded
	Waiting              // for the runs of other entries
)

type hold struct {
	requests int       // in progress
	used     time.Time // when the last request ended
	loading  time.Time // when the entry was last seen loading
	queued   bool      // its requests wait for another entry's turn, and claim nothing yet
	ended    bool      // it goes with its last request
}

// Table is a set of holds. The zero value is empty.
type Table struct{ holds map[Key]*hold }

// Admitted reports whether the run, or a reservation of its client, already claims the entry.
func (t *Table) Admitted(k Key) bool {
	own, reserved := t.holds[k], t.holds[Key{Entry: k.Entry, Client: k.Client}]
	return own != nil && !own.queued || reserved != nil && !reserved.queued
}

// OfClient reports whether a client has holds on an entry that claim it, and holds that are queued.
func (t *Table) OfClient(entry, client string) (claims, queued bool) {
	for k, h := range t.holds {
		if k.Entry == entry && k.Client == client {
			claims, queued = claims || !h.queued, queued || h.queued
		}
	}
	return claims, queued
}

// Begin counts a request until Finish. The hold claims its entry once it is admitted.
func (t *Table) Begin(k Key) {
	if t.holds == nil {
		t.holds = map[Key]*hold{}
	}
	if t.holds[k] == nil {
		t.holds[k] = &hold{queued: true}
	}
	t.holds[k].requests++
}

// Admit has a hold with a request in progress claim its entry, and reports whether it did not
// before. A run replaces its client's reservation.
func (t *Table) Admit(k Key) (first bool) {
	h := t.holds[k]
	if first = h.queued; first && k.Run != "" {
		t.End(Key{Entry: k.Entry, Client: k.Client})
	}
	h.queued = false
	return first
}

// Finish ends a request that Begin counted.
func (t *Table) Finish(k Key, now time.Time) {
	h := t.holds[k]
	h.used = now
	if h.requests--; h.requests == 0 && h.ended {
		delete(t.holds, k)
	}
}

// End ends the holds of a run, or a client's reservations if k.Run is empty. An empty k.Entry
// means all entries. A hold with requests in progress ends with the last of them.
func (t *Table) End(k Key) {
	maps.DeleteFunc(t.holds, func(o Key, h *hold) bool {
		if o.Client != k.Client || o.Run != k.Run || k.Entry != "" && o.Entry != k.Entry {
			return false
		}
		h.ended = true
		return h.requests == 0
	})
}

// Expire ends the holds that have timed out.
func (t *Table) Expire(now time.Time, phaseOf func(entry string) Phase) {
	var waiting []Key
	for k, h := range t.holds {
		if h.queued || phaseOf(k.Entry) == Waiting {
			waiting = append(waiting, k)
		}
	}
	maps.DeleteFunc(t.holds, func(k Key, h *hold) bool {
		if h.requests > 0 {
			return false
		}
		switch phase := phaseOf(k.Entry); {
		case h.queued || phase == Waiting:
			return now.Sub(h.used) >= queueTimeout
		case phase == Loading:
			h.loading = now
			return now.Sub(h.used) >= loadTimeout
		}
		return min(now.Sub(h.used), now.Sub(h.loading)) >= timeoutOf(k, waiting)
	})
}

// timeoutOf returns how long a hold on a loaded entry lasts without requests.
func timeoutOf(k Key, waiting []Key) time.Duration {
	timeout := idleTimeout
	for _, w := range waiting {
		switch {
		case w.Client != k.Client || w.Entry == k.Entry:
		case w.Run == k.Run && k.Run != "":
			return 0 // one sampling switches between two models
		default:
			timeout = switchTimeout
		}
	}
	return timeout
}

// Empty reports whether there are no holds.
func (t *Table) Empty() bool { return len(t.holds) == 0 }

// Claims returns the sorted names of the clients that claim each entry.
func (t *Table) Claims() map[string][]string {
	out := map[string][]string{}
	for k, h := range t.holds {
		if !h.queued && !slices.Contains(out[k.Entry], k.Client) {
			out[k.Entry] = append(out[k.Entry], k.Client)
		}
	}
	for _, clients := range out {
		slices.Sort(clients)
	}
	return out
}
