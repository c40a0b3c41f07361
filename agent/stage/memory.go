// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// allocate takes everything that forwards need at the workload's dimensions.
func (st *Stage) allocate() error {
	s := st.footprint()
	in, err := s.Input(s.Program)
	if err != nil {
		return err
	}
	out, err := s.Output(s.Program)
	if err != nil {
		return err
	}
	for range st.cfg.InFlight {
		st.Inputs = append(st.Inputs, st.hostMemory.Take(st.session.HostBuffer, in.Bytes))
		st.Outputs = append(st.Outputs, st.hostMemory.Take(st.session.HostBuffer, out.Bytes))
	}
	if err := st.hostMemory.Err; err != nil {
		return err
	}
	f, err := s.Of(st.launchFootprints(st.placements()))
	if err != nil {
		return err
	}
	st.pendingBytes = f.Later()
	for _, p := range st.programs { // runs ask for it while the device changes hands
		st.work.scratchBytes = max(st.work.scratchBytes, p.Scratch())
		st.work.arenaBytes = max(st.work.arenaBytes, p.Segment().Arena)
	}
	if st.idle {
		return nil
	}
	return st.allocateWork()
}

// checkScratch returns an error if a program cannot run in the stage's scratch memory. Requests are admitted by
// their arenas, so a program within the workload's arena always runs. Its temporaries may exceed the workload's,
// because engines pad small products and choose kernels by shape. The excess comes from the device's reserve.
func (st *Stage) checkScratch(p engine.Program) error {
	if need, has := p.Scratch(), st.work.scratchBytes; need > has && p.Segment().Arena > st.work.arenaBytes {
		return fmt.Errorf("segment %s needs %v of scratch at these dimensions, the stage has %v", p.Segment().Name, need, has)
	}
	return nil
}

// allocateWork allocates the workspace.
func (st *Stage) allocateWork() error {
	w, s := &st.work, st.footprint()
	take := func(n tensor.Bytes) engine.Buffer { return w.memory.Take(st.session.Buffer, n) }
	w.memory.Bytes = 0
	w.scratch = take(w.scratchBytes)
	if !s.Sharded {
		for i := range w.state {
			w.state[i] = take(footprint.State(s.Program))
		}
		w.travel = take(footprint.Sum(s.Program.Travel))
	}
	w.states = st.newStates(take)
	if st.session.Device().Unified {
		return w.memory.Err
	}
	in, inErr := s.Input(s.Program)
	out, outErr := s.Output(s.Program)
	if err := errors.Join(inErr, outErr); err != nil {
		return err
	}
	w.deviceIO = &ioBuffers{input: take(in.Bytes), output: take(out.Bytes)}
	if st.cfg.Head {
		w.deviceIO.conditioning = take(graph.ConditioningLayout(st.cfg.Program).Bytes)
	}
	return w.memory.Err
}

// expander is a program that reports the device memory needed to dequantise and pack its weights.
type expander interface {
	Expansion(weights []engine.Weight) tensor.Bytes
}

// footprint describes the stage for memory accounting.
func (st *Stage) footprint() *footprint.Stage {
	c := &st.cfg
	return &footprint.Stage{
		Program: c.Program, First: c.FirstBlock, Blocks: c.Blocks, Head: c.Head, Tail: c.Tail,
		Stored: c.Stored, Slots: c.Slots, Ring: c.Ring, InFlight: c.InFlight, HasDedicatedMemory: !st.session.Device().Unified, Sharded: c.Sharded,
	}
}

// launchFootprint returns a launch's memory needs in the given tier.
func (st *Stage) launchFootprint(l *launch, r offload.Rest) footprint.Launch {
	p := st.programs[l.Segment]
	out := footprint.Launch{
		Segment: l.Segment, Tier: r.Kind, File: l.file.bytes, Stored: l.stored, Packed: l.packed, Quantised: l.quantised(), Scratch: p.Scratch(),
	}
	if x, ok := p.(expander); ok {
		out.Dequantisation = x.Expansion(l.weights)
	}
	return out
}

func (st *Stage) launchFootprints(rests []offload.Rest) []footprint.Launch {
	out := make([]footprint.Launch, len(rests))
	for i := range out {
		out[i] = st.launchFootprint(&st.launches[i], rests[i])
	}
	return out
}

// isStreamed reports whether a launch's weights are transferred to the device for each use.
func (st *Stage) isStreamed(l *launch) bool {
	// Every launch calls this, and a whole footprint would visit each weight.
	return (&footprint.Stage{Stored: st.cfg.Stored}).Streamed(&footprint.Launch{Tier: l.rest.Kind, Packed: l.packed})
}

// storedBytes returns the size of a launch's weights in the given tier.
func (st *Stage) storedBytes(l *launch, r offload.Rest) tensor.Bytes {
	x := st.launchFootprint(l, r)
	return st.footprint().BytesInTier(&x)
}

// needs returns the most that the stage will allocate in each memory with the given tiers, while
// it loads or runs. It includes one run at the workload's dimensions, and a conditioning for each
// forward in flight.
func (st *Stage) needs(rests []offload.Rest) offload.Need {
	n := offload.Need{Donors: map[engine.DeviceID]tensor.Bytes{}}
	s, launches := st.footprint(), st.launchFootprints(rests)
	for i, r := range rests {
		if r.Kind == offload.Donor {
			n.Donors[r.Donor] += s.BytesInTier(&launches[i])
		}
	}
	f, err := s.Of(launches)
	if err != nil {
		return n // Load has found that the layouts are there
	}
	n.Device, n.Host = f.Peak(), f.HostPeak()
	return n
}

// Need returns the stage's predicted peak memory.
func (st *Stage) Need() offload.Need {
	st.tiersMu.Lock()
	defer st.tiersMu.Unlock()
	return st.need
}
