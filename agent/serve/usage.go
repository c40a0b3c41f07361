// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"maps"
	"math"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Forward is a forward that can calibrate its device: it had the device to itself and had the size
// of the plan's workload.
type Forward struct {
	Plan     *pb.Plan
	Stage    int
	Member   *pb.Member    // the member that computed a share of the tokens; nil for a single-device stage
	Elements uint64        // in the largest activation that a block passes on
	Compute  time.Duration // scaled to the planned share of the work, without savings from the step cache
}

// usage counts open runs and loads, and detects overlapping computations.
type usage struct {
	mu        sync.Mutex
	runs      tally
	loads     tally
	paused    bool
	lending   bool // device memory is lent to another program
	all       busy // work that uses every device
	devices   map[engine.Session]*busy
	changed   chan struct{} // closed when a tally, lending or paused changes; nil without a waiter
	working   int           // computations and loads on all devices
	workEnded chan struct{} // closed when working returns to 0; nil without a waiter
}

// tally counts either runs or loads.
type tally struct{ open, ended int }

// busy counts computations and loads.
type busy struct {
	working int
	begun   uint64
}

// enter counts the start of a run.
func (u *usage) enter() { u.add(&u.runs, 1) }

func (u *usage) leave() { u.add(&u.runs, -1) }

func (u *usage) add(t *tally, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	t.open += n
	t.ended += max(0, -n)
	u.signalChange()
}

// setLending records whether any device memory is lent.
func (u *usage) setLending(lending bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.lending != lending {
		u.lending = lending
		u.signalChange()
	}
}

// hasOpenRuns reports whether a run is open or a stage is loading.
func (u *usage) hasOpenRuns() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.runs.open+u.loads.open > 0
}

// signalChange wakes the callers of idle. The caller holds u.mu.
func (u *usage) signalChange() {
	if u.changed != nil {
		close(u.changed)
		u.changed = nil
	}
}

// idle implements Server.Idle.
func (u *usage) idle() (bool, <-chan struct{}) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.changed == nil {
		u.changed = make(chan struct{})
	}
	return u.runs.open+u.loads.open == 0 && !u.lending && !u.paused, u.changed
}

// busy implements Server.Working.
func (u *usage) busy() (bool, <-chan struct{}) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.working > 0 && u.workEnded == nil {
		u.workEnded = make(chan struct{})
	}
	return u.working > 0, u.workEnded
}

// work records the start of a computation on a device, or on all devices if on is nil. end records
// its end, and reports whether no other work overlapped with it on the device.
func (u *usage) work(on engine.Session) (end func() (alone bool)) {
	u.mu.Lock()
	defer u.mu.Unlock()
	b := &u.all
	if on != nil {
		if u.devices == nil {
			u.devices = map[engine.Session]*busy{}
		}
		if u.devices[on] == nil {
			u.devices[on] = &busy{}
		}
		b = u.devices[on]
	}
	b.working++
	b.begun++
	u.working++
	first, mark, others := b.working == 1, b.begun, u.all
	return func() bool {
		u.mu.Lock()
		defer u.mu.Unlock()
		if b.working--; b.working == 0 {
			delete(u.devices, on) // A GPU that opens on demand has a new session each time.
		}
		if u.working--; u.working == 0 && u.workEnded != nil {
			close(u.workEnded)
			u.workEnded = nil
		}
		if on == nil {
			return first && b.begun == mark
		}
		return first && b.begun == mark && others.working == 0 && u.all.begun == others.begun
	}
}

// Idle reports whether no run is open, no stage is loading, no memory is lent and the node is not paused.
// Kernel trials and calibrations wait for that, because they allocate device memory. The channel is closed when the
// answer may have changed.
func (s *Server) Idle() (bool, <-chan struct{}) { return s.usage.idle() }

// SetPaused records whether the node is paused, for Idle.
func (s *Server) SetPaused(isPaused bool) {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	if s.usage.paused != isPaused {
		s.usage.paused = isPaused
		s.usage.signalChange()
	}
}

// CountRuns returns the number of runs that are open, and of those that have ended.
func (s *Server) CountRuns() (open, ended int) {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	return s.usage.runs.open, s.usage.runs.ended
}

// CountRunsAndLoads is like CountRuns, and includes the calls of Occupy.
func (s *Server) CountRunsAndLoads() (open, ended int) {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	return s.usage.runs.open + s.usage.loads.open, s.usage.runs.ended + s.usage.loads.ended
}

// Working reports whether a stage is computing or loading. The channel is closed when all such
// work has ended.
func (s *Server) Working() (bool, <-chan struct{}) { return s.usage.busy() }

// Occupy counts as an open load and a computation on all devices until release is called.
func (s *Server) Occupy() (release func()) {
	s.usage.add(&s.usage.loads, 1)
	end := s.usage.work(nil)
	return func() {
		end()
		s.usage.add(&s.usage.loads, -1)
	}
}

// activation returns the activation size, in elements, by which the stage's forecast selects the
// device's rates.
func (h *Hosted) activation() uint64 {
	if t := h.stage.Table(); t != nil { // a recorded model's state is opaque
		return uint64(t.Activation)
	}
	return elements(h.stage.Program())
}

// elements returns the number of elements in the largest tensor that a block passes on.
func elements(p *graph.Program) uint64 {
	maxElements := int64(0)
	for _, r := range p.Runs {
		for _, v := range r.State {
			n := int64(1)
			for _, x := range v.Shape {
				n *= x
			}
			maxElements = max(maxElements, n)
		}
	}
	return uint64(maxElements)
}

// Open counts as an open run until release is called.
func (s *Server) Open() (release func()) {
	s.usage.enter()
	return s.usage.leave
}

// Part describes one device's part of a forward.
type Part struct {
	Plan          *pb.Plan
	Stage, Member int
	Ran, Placed   *graph.Program // the programs for the request and for the plan's workload
	Compute       time.Duration  // excludes waiting for other members
	Share         float64        // the work done, as a fraction of the forecast work
}

// Work counts a follower's computation on a device. end takes the result, or nil after a failure.
func (s *Server) Work(on engine.Session) (end func(*Part)) {
	ended, stopClock := s.usage.work(on), s.clocks.start(sessionNames(on)...)
	return func(p *Part) {
		stopClock(cmp.Or(p, &Part{}).Compute)
		if ended() && p != nil {
			s.report(p, elements(p.Ran))
		}
	}
}

// flopsTolerance is the fraction by which a recorded graph's FLOPs may differ from its block table's.
const flopsTolerance = 0.02

// isForecastRequest reports whether a program does the work that the plan's forecast is for.
func isForecastRequest(ran, placed *graph.Program) bool {
	if placed.Head == nil || placed.Head.Recorded() == nil {
		return maps.Equal(ran.Dims, placed.Dims)
	}
	flops := func(p *graph.Program) (sum float64) {
		for _, s := range p.Segments() {
			sum += float64(s.Cost.LinearFLOPs + s.Cost.AttentionFLOPs)
		}
		return sum
	}
	return math.Abs(flops(ran)-flops(placed)) <= flopsTolerance*flops(placed)
}

// report passes a forward's duration to Config.Timed, and to Config.Taught if it is a valid
// measurement of the device.
func (s *Server) report(p *Part, activation uint64) {
	if !(p.Share > 0) || !isForecastRequest(p.Ran, p.Placed) {
		return
	}
	st := p.Plan.Stages[p.Stage]
	f := Forward{Plan: p.Plan, Stage: p.Stage, Elements: activation, Compute: time.Duration(float64(p.Compute) / p.Share)}
	tiers := st.Tiers
	if len(st.Members) > 0 {
		f.Member = st.Members[p.Member]
		tiers = f.Member.Tiers
	}
	if s.cfg.Timed != nil {
		s.cfg.Timed(f)
	}
	switch {
	case len(st.Ranks) > 0: // tensor parallelism: the time is that of several devices
	case f.Member != nil && (f.Member.BusySeconds == 0 || f.Member.Stored): // multi-node tensor parallelism has no such forecast, and dequantising does not scale with the share
	case len(tiers) > 0: // the time may include waiting for offloaded blocks
	case s.cfg.Taught != nil:
		s.cfg.Taught(f)
	}
}
