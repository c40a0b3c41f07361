// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
)

// Issued is a launch on the compute queue.
type Issued struct{ pending }

// Event is when it has passed.
func (i Issued) Event() engine.Event { return i.event }

// Begin prepares a forward that uses Issue. Its launches must be issued in the order of
// Config.Launches.
func (st *Stage) Begin() error {
	if !st.rewind() {
		return errIdle
	}
	return nil
}

// Issue queues launch i of Config.Launches after an event, as program p, which must take the same
// weights. A nil program skips the launch and its prefetched weights.
func (st *Stage) Issue(ctx context.Context, i int, p engine.Program, bindings []engine.Binding, before engine.Event) (Issued, error) {
	return st.issueLaunch(ctx, i, p, bindings, before, false)
}

// IssueAndHold is like Issue, but keeps the launch's prefetched weights in their staging buffer until
// Issue is called for it. Meanwhile only IssueAndHold may be called, for this launch or for launches
// without weights.
func (st *Stage) IssueAndHold(ctx context.Context, i int, p engine.Program, bindings []engine.Binding, before engine.Event) (Issued, error) {
	return st.issueLaunch(ctx, i, p, bindings, before, true)
}

func (st *Stage) issueLaunch(ctx context.Context, i int, p engine.Program, bindings []engine.Binding, before engine.Event, hold bool) (Issued, error) {
	st.mu.Lock()
	defer st.mu.Unlock()
	weights, staged, err := st.weightsOf(ctx, i)
	if err != nil {
		return Issued{}, err
	}
	out := Issued{pending{event: before, staged: staged}}
	after := []engine.Event{before}
	if staged != nil {
		after = append(after, staged.Ready)
	}
	if p != nil {
		out.event = st.session.Run(p, weights, 0, st.work.scratch, bindings, after...)
		st.issued.Store(uint64(out.event))
	}
	if hold {
		if staged != nil {
			st.staging.ring.Hold(before)
		}
		return out, nil
	}
	if staged != nil {
		st.staging.ring.Used(out.event, before)
	}
	st.next = i + 1
	return out, nil
}

// Wait waits for a launch.
func (st *Stage) Wait(ctx context.Context, i Issued) error { return st.waitFor(ctx, i.pending) }

// Drain waits until nothing that was issued runs any more.
func (st *Stage) Drain() { st.drain(&st.issued) }

// Streams reports whether any weights are transferred to the device for each use.
func (st *Stage) Streams() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.staging.ring != nil
}

// Compile makes a program for Issue of launch i: s has its weights and may have other
// rows.
func (st *Stage) Compile(ctx context.Context, i int, s *graph.Segment) (engine.Program, error) {
	s = st.withChoice(i, []graph.Launch{{Segment: s}})[0].Segment
	p, err := st.session.Compile(ctx, s)
	if err != nil {
		return nil, err
	}
	if err := st.checkScratch(p); err != nil {
		return nil, err
	}
	return p, nil
}

// Packing identifies how the weights of launch i are packed. Blocks of one run may store their layers in
// different formats, so a program from Compile serves only launches with the same packing.
func (st *Stage) Packing(i int) *graph.Segment { return st.launches[i].Segment }

// Copied wraps the event of a copy on the compute queue as an Issued.
func Copied(e engine.Event) Issued { return Issued{pending{event: e}} }

// Near returns a GPU's own copies of a forward's input, conditioning and output. They are nil on a
// device that computes in host memory.
func (st *Stage) Near() (input, conditioning, output engine.Buffer) {
	if n := st.work.deviceIO; n != nil {
		return n.input, n.conditioning, n.output
	}
	return nil, nil, nil
}

// Between returns the two alternating state buffers and the buffer for pass-through values. They
// change after Yield and Resume.
func (st *Stage) Between() (state [2]engine.Buffer, travel engine.Buffer) {
	return st.work.state, st.work.travel
}
