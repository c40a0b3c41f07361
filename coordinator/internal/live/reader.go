// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package live

import (
	"context"
	"encoding/json"
	"slices"
	"time"
)

// Interval is the shortest time between two changes that a reader gets.
const Interval = 250 * time.Millisecond

// Change is the difference between two states.
type Change struct {
	Objects State               `json:"objects"` // new and changed objects
	Removed map[string][]string `json:"removed"` // sorted ids by kind
}

// IsEmpty reports whether nothing changed.
func (c Change) IsEmpty() bool { return len(c.Objects) == 0 && len(c.Removed) == 0 }

// Reader follows a hub for one client. It is not safe for concurrent use.
type Reader struct {
	hub     *Hub
	session *session
	kinds   []string // empty: all
	sent    State
	sentAt  time.Time
}

// Watch returns a reader of some kinds, or of all if none is given. The caller must close it.
func (h *Hub) Watch(kinds ...string) *Reader {
	return &Reader{hub: h, session: h.join(), kinds: kinds}
}

// Close ends the reader.
func (r *Reader) Close() { r.hub.leave() }

// Snapshot returns all objects. It first waits a short time for every source to publish once.
// A kind whose source is slower is missing, and arrives in a later change.
func (r *Reader) Snapshot(ctx context.Context) State {
	select {
	case <-r.session.started:
	case <-time.After(firstStateTimeout):
	case <-ctx.Done():
	}
	r.sent, _ = r.read()
	r.sentAt = time.Now()
	return r.sent
}

// Next waits for a change since the last snapshot or change. It returns an empty change after
// the timeout or when ctx ends.
func (r *Reader) Next(ctx context.Context, timeout time.Duration) Change {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	sleep(ctx, Interval-time.Since(r.sentAt))
	for {
		state, changed := r.read()
		change := diff(r.sent, state)
		if !change.IsEmpty() || ctx.Err() != nil {
			r.sent, r.sentAt = state, time.Now()
			return change
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// read returns the reader's kinds of the current state, and a channel that is closed when the
// state changes.
func (r *Reader) read() (State, <-chan struct{}) {
	r.hub.mu.Lock()
	state, changed := r.session.state, r.session.changed
	r.hub.mu.Unlock()
	if len(r.kinds) == 0 {
		return state, changed
	}
	selected := State{}
	for kind, objects := range state {
		if slices.Contains(r.kinds, kind) {
			selected[kind] = objects
		}
	}
	return selected, changed
}

// diff returns the change from one state to a later one. A new kind is listed even if it has no
// objects, so that a client can tell "none" from "not loaded yet".
func diff(before, after State) Change {
	change := Change{Objects: State{}, Removed: map[string][]string{}}
	for kind, objects := range after {
		old, isKnown := before[kind]
		changed := map[string]json.RawMessage{}
		for id, object := range objects {
			if !isSameJSON(old[id], object) {
				changed[id] = object
			}
		}
		if len(changed) > 0 || !isKnown {
			change.Objects[kind] = changed
		}
		for id := range old {
			if _, ok := objects[id]; !ok {
				change.Removed[kind] = append(change.Removed[kind], id)
			}
		}
		slices.Sort(change.Removed[kind])
	}
	return change
}

func sleep(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
