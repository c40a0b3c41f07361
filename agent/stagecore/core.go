// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package stagecore schedules the forwards that reach a stage. It decides which frames to accept,
// which forward to compute next, which forwards to cancel, and when a run's memory can be freed.
// Step takes an event and returns actions.
//
// agent/serve imports this package and calls it under one lock. It is pure: it has no clock, lock,
// goroutine, network or logger.
//
// A slot holds one forward from its first frame until its output has been sent, so a slow peer
// blocks only that slot. The device computes one forward at a time: the oldest run first, then by
// step and branch.
package stagecore

import (
	"cmp"
	"slices"
)

// Job is a forward whose inputs are all here.
type Job struct {
	Slot         int
	Sequence     uint64 // of the forward in its slot; the endpoint's, it only rises
	Run          uint64 // number of the run: an older one has a lower number
	Step, Branch uint32
	Attempt      uint32 // passed on
}

// Events.
type (
	// Begin says that a run has its memory.
	Begin struct{ Run uint64 }
	// End ends a run: what it has queued is dropped.
	End struct{ Run uint64 }
	// Leave is the end of the endpoint's session, and of all runs. Sequences begin
	// anew with the next one.
	Leave struct{}
	// Frame is the first one of a forward's inputs from a member of the stage before.
	Frame struct {
		Slot, From int
		Sequence   uint64
	}
	// Arrived says that the last byte of those inputs is here.
	Arrived struct {
		From int
		Job  Job
	}
	// Cancel says that nobody waits for a forward, nor for older ones of its slot.
	Cancel struct {
		Slot     int
		Sequence uint64
	}
	// Computed says that the device has done with its job, or was not needed.
	Computed struct{}
	// Left says that the output of a slot's job was sent, or will not be.
	Left struct{ Slot int }
	// Close ends all.
	Close struct{}
)

// Actions.
type (
	// Refuse does not let a frame in: its sequence has passed.
	Refuse struct{}
	// Compute gives the device a job. There is no other before Computed.
	Compute struct{ Job Job }
	// Stop says that nobody wants the job that a slot computes or sends.
	Stop struct{ Slot int }
	// Free gives the memory of a run back.
	Free struct{ Run uint64 }
)

// Core is what a stage knows of its forwards.
type Core struct {
	slots  []slot
	runs   []uint64 // that are open
	ended  []uint64 // whose memory is in use
	queue  []Job    // in the order in which they are computed
	device bool     // it has a job
	closed bool
	out    []any
}

type slot struct {
	taken, here []uint64 // by sender: the newest sequence let in, and that is here whole
	newest      uint64   // of taken
	cancelled   uint64   // and older ones
	busy        bool     // a job is being computed or sent
	job         Job      // which
	stopped     bool     // and nobody wants it
}

// New is a stage with so many slots, whose inputs come from so many senders: the
// members of the stage before, or the endpoint.
func New(slots, senders int) *Core {
	c := &Core{slots: make([]slot, slots)}
	for i := range c.slots {
		c.slots[i].taken, c.slots[i].here = make([]uint64, senders), make([]uint64, senders)
	}
	return c
}

// Step takes one event and says what to do, in this order. The actions are valid until
// the next call.
func (c *Core) Step(event any) []any {
	c.out = c.out[:0]
	switch e := event.(type) {
	case Begin:
		c.runs = append(c.runs, e.Run)
	case End:
		c.end(func(run uint64) bool { return run == e.Run })
	case Leave:
		c.end(func(uint64) bool { return true })
		for i := range c.slots {
			s := &c.slots[i]
			clear(s.taken)
			clear(s.here)
			s.newest, s.cancelled = 0, 0
		}
	case Frame:
		if s := &c.slots[e.Slot]; e.Sequence <= s.taken[e.From] || e.Sequence < s.newest || e.Sequence <= s.cancelled {
			c.do(Refuse{})
		} else {
			s.taken[e.From], s.newest = e.Sequence, e.Sequence
			c.drop(func(j Job) bool { return j.Slot == e.Slot && j.Sequence < e.Sequence })
		}
	case Arrived:
		c.arrived(e)
	case Cancel:
		if e.Slot < len(c.slots) {
			s := &c.slots[e.Slot]
			s.cancelled = max(s.cancelled, e.Sequence)
			c.drop(func(j Job) bool { return j.Slot == e.Slot && j.Sequence <= s.cancelled })
		}
	case Computed:
		c.device = false
	case Left:
		c.slots[e.Slot].busy = false
		c.free()
	case Close:
		c.closed = true
		c.drop(func(Job) bool { return true })
	}
	c.next()
	return c.out
}

func (c *Core) do(action any) { c.out = append(c.out, action) }

// Waiting is how many forwards are queued.
func (c *Core) Waiting() int { return len(c.queue) }

// arrived queues a forward when the last of its senders has written its part.
func (c *Core) arrived(e Arrived) {
	j := e.Job
	s := &c.slots[j.Slot]
	if c.closed || !slices.Contains(c.runs, j.Run) || j.Sequence <= s.cancelled || j.Sequence != s.newest {
		return
	}
	s.here[e.From] = j.Sequence
	if slices.ContainsFunc(s.here, func(sequence uint64) bool { return sequence != j.Sequence }) {
		return
	}
	c.queue = append(c.queue, j)
	slices.SortStableFunc(c.queue, func(a, b Job) int {
		return cmp.Or(cmp.Compare(a.Run, b.Run), cmp.Compare(a.Step, b.Step), cmp.Compare(a.Branch, b.Branch))
	})
}

// end ends runs. Their memory is free when nothing is computed or sent for them.
func (c *Core) end(which func(run uint64) bool) {
	for _, r := range c.runs {
		if which(r) {
			c.ended = append(c.ended, r)
		}
	}
	c.runs = slices.DeleteFunc(c.runs, which)
	c.drop(func(j Job) bool { return which(j.Run) })
	c.free()
}

func (c *Core) free() {
	c.ended = slices.DeleteFunc(c.ended, func(run uint64) bool {
		for i := range c.slots {
			if s := &c.slots[i]; s.busy && s.job.Run == run {
				return false
			}
		}
		c.do(Free{run})
		return true
	})
}

// drop forgets what nobody wants, and stops what is under way of it.
func (c *Core) drop(which func(Job) bool) {
	c.queue = slices.DeleteFunc(c.queue, which)
	for i := range c.slots {
		if s := &c.slots[i]; s.busy && !s.stopped && which(s.job) {
			s.stopped = true
			c.do(Stop{i})
		}
	}
}

// next gives the device the first job whose slot is free.
func (c *Core) next() {
	if c.device || c.closed {
		return
	}
	for i, j := range c.queue {
		if s := &c.slots[j.Slot]; !s.busy {
			c.queue = slices.Delete(c.queue, i, i+1)
			s.busy, s.job, s.stopped, c.device = true, j, false, true
			c.do(Compute{j})
			return
		}
	}
}
