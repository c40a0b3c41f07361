// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package statetable records which named state each cache of a causal stage holds.
//
// A cache has retained frames, followed by spare rows into which every forward writes its chunk. A commit
// is lazy: its chunk stays in the spare rows until a forward reads the new state. The old state can be
// read until then, so a repeated commit has the same output and appends once.
//
// agent/stage imports this package and owns the memory. The package is pure, and not safe for concurrent use.
package statetable

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/causal"
)

// ErrInvalid is wrapped by the error of a forward that contradicts its state. A replay does not help.
var ErrInvalid = errors.New("invalid use of a cached state")

// Geometry has the request parameters that must be the same in all forwards of a cache.
type Geometry struct{ Width, Height, Sink, Window int64 }

// Forward describes one forward's use of a cache.
type Forward struct {
	causal.Header
	Geometry
	Frames int64 // latent frames of its chunk
	// HasPositions is set if the model reads Header.Frame and Header.Past. Otherwise they are ignored.
	HasPositions bool
}

// Access tells the stage how to prepare a cache for a forward.
type Access struct {
	Slot  int
	IsNew bool // the cache starts empty
	// Append is the number of latent frames in the spare rows that must be retained first. They follow
	// After committed frames.
	Append, After int64
}

// state is one content of a cache.
type state struct {
	id        causal.ID
	committed int64 // latent frames, including evicted ones
	nextFrame int64 // index in the video after the last committed frame
}

type slot struct {
	lastUse  uint64 // 0 if the slot is free
	cache    causal.ID
	geometry Geometry
	retained state
	pending  state // retained with the chunk in the spare rows; zero unless a commit has left it there
}

// Table assigns a fixed number of slots to caches.
type Table struct {
	slots []slot
	uses  uint64
}

// New returns a table with n free slots. n must be positive.
func New(n int) *Table { return &Table{slots: make([]slot, n)} }

// Begin checks a forward and gives it the spare rows of its cache. A new cache evicts the least recently
// used one, and prefers the slots for which isActive is false. An error wraps causal.ErrMissingState or
// ErrInvalid, and leaves the table unchanged. The caller must perform the Access, or call Drop.
func (t *Table) Begin(f Forward, isActive func(slot int) bool) (Access, error) {
	a := Access{IsNew: f.Reads == causal.ID{}}
	a.Slot = slices.IndexFunc(t.slots, func(s slot) bool { return s.lastUse > 0 && s.cache == f.Cache })
	next := slot{cache: f.Cache, geometry: f.Geometry}
	if !a.IsNew {
		if a.Slot < 0 {
			return a, fmt.Errorf("%w: the stage has no cache %x, because it was loaded again or more videos are open than the workload's caches (%d); replay the commits",
				causal.ErrMissingState, f.Cache, len(t.slots))
		}
		switch next = t.slots[a.Slot]; f.Reads {
		case next.retained.id:
		case next.pending.id:
			a.Append, a.After = next.pending.committed-next.retained.committed, next.retained.committed
			next.retained = next.pending
		default:
			return a, fmt.Errorf("%w: cache %x does not hold the state %x; replay the commits", causal.ErrMissingState, f.Cache, f.Reads)
		}
	}
	if err := next.check(f); err != nil {
		return a, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if a.Slot < 0 {
		a.Slot = t.chooseVictim(isActive)
	}
	t.uses++
	next.lastUse, next.pending = t.uses, state{}
	t.slots[a.Slot] = next
	return a, nil
}

// Finish records that the forward of the latest Begin has written its whole chunk.
func (t *Table) Finish(slot int, f Forward) {
	if f.Commits != (causal.ID{}) {
		t.slots[slot].pending = state{f.Commits, int64(f.Committed) + f.Frames, int64(f.Frame) + f.Frames}
	}
}

// Drop frees a slot whose content is unknown.
func (t *Table) Drop(index int) { t.slots[index] = slot{} }

func (t *Table) chooseVictim(isActive func(slot int) bool) (victim int) {
	oldest := uint64(math.MaxUint64)
	for i, s := range t.slots {
		rank := s.lastUse
		if rank > 0 && isActive(i) {
			rank += t.uses // behind all inactive slots
		}
		if rank < oldest {
			victim, oldest = i, rank
		}
	}
	return victim
}

// check returns an error if a forward contradicts the retained state.
func (s *slot) check(f Forward) error {
	was, committed := s.geometry, s.retained.committed
	switch past := min(committed, f.Sink+f.Window); {
	case f.Width != was.Width || f.Height != was.Height:
		return fmt.Errorf("the size changed from %dx%d to %dx%d; keep width and height, or start a new video", was.Width, was.Height, f.Width, f.Height)
	case f.Geometry != was:
		return fmt.Errorf("sink and window changed from %d and %d to %d and %d; keep them, or start a new video", was.Sink, was.Window, f.Sink, f.Window)
	case int64(f.Committed) != committed:
		return fmt.Errorf("the header's committed is %d, and must be %d, the latent frames that were committed to its state", f.Committed, committed)
	case f.Commits == f.Reads && f.Commits != causal.ID{}:
		return errors.New("the header commits the id that it reads; give each state its own id")
	case f.HasPositions && int64(f.Past) != past:
		return fmt.Errorf("the header's past is %d, and must be %d for %d committed frames with sink %d and window %d", f.Past, past, committed, f.Sink, f.Window)
	case f.HasPositions && int64(f.Frame) < s.retained.nextFrame:
		return fmt.Errorf("the header's frame is %d, and must be at least %d, the frame after the last commit", f.Frame, s.retained.nextFrame)
	}
	return nil
}
