// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package footprint computes the memory footprint of a stage. The coordinator plans and the agent allocates by
// this one formula.
//
// coordinator/reconcile imports it with weight sizes from the checkpoint's header, and agent/stage with the
// sizes that its engine packs. It is pure and imports only model/graph and model/tensor.
package footprint

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Stage is a range of blocks and how it runs them.
type Stage struct {
	Program       *graph.Program // at the workload's dimensions
	First, Blocks int            // over all runs
	Head, Tail    bool
	Stored        bool // weights rest as in the file and are packed for each use
	Slots, Ring   int  // staging buffers for that, at least 1, and for what rests off the device; 0: 2
	InFlight      int  // forwards at one time, at least 1
	Own           bool // the device computes in memory of its own, beside RAM
}

// Launch is one execution of a segment, with what its weights take in each of the
// forms that they pass through.
type Launch struct {
	Segment   *graph.Segment
	Rest      Kind         // where its weights rest; of head, tail and entries Device
	File      tensor.Bytes // as in the file
	Stored    tensor.Bytes // as they rest where they are not packed
	Packed    tensor.Bytes // as the engine takes them; 0: it has none
	Quantised bool         // Stored is another form than the file's
	// Of its engine: what it computes in, the segment's arena included, and what it
	// takes to pack weights. Who places does not know the engine's part, for which
	// nodes keep their overhead.
	Scratch, Expansion tensor.Bytes
}

// Footprint is the memory of a stage by its purpose.
type Footprint struct {
	Weights      tensor.Bytes // that rest on the device
	RAM          tensor.Bytes // weights that rest in the node's RAM
	Reading      tensor.Bytes // buffers in RAM while loading, given back before forwards run
	Staging      tensor.Bytes // slots on the device
	Bounce       tensor.Bytes // buffers in RAM for what comes from a disk or another node
	Scratch      tensor.Bytes // the largest of the stage's segments
	Expansion    tensor.Bytes // the largest
	State        tensor.Bytes // two buffers between segments
	Travel       tensor.Bytes
	Caches       tensor.Bytes // of a causal model; they are on the device even if its weights are offloaded
	Regions      tensor.Bytes // input and output of each forward in flight, in RAM
	Near         tensor.Bytes // the device's copies of one forward's input, output and conditioning
	Constants    tensor.Bytes // of one run
	Conditioning tensor.Bytes // of one run: a branch for each forward in flight, in RAM
	stored, own  bool
}

// device is what is in use of the device while forwards run, beside weights.
func (f *Footprint) device() tensor.Bytes {
	return f.Staging + f.Expansion + f.Scratch + f.State + f.Travel + f.Caches + f.Near + f.Constants
}

// Peak is the most that is in use of the device at one time; of one that computes
// in RAM, that is all of the stage.
func (f *Footprint) Peak() tensor.Bytes {
	if f.own {
		return f.Weights + f.device()
	}
	loading := f.Staging + f.Reading
	if !f.stored { // packed weights are packed while they are read
		loading += f.Expansion
	}
	return f.Weights + f.RAM + f.Bounce + max(loading, f.device()+f.Regions+f.Conditioning)
}

// HostPeak is the most that is in use of RAM beside a device of its own memory.
func (f *Footprint) HostPeak() tensor.Bytes {
	if !f.own {
		return 0
	}
	return f.RAM + f.Bounce + max(f.Reading, f.Regions+f.Conditioning)
}

// Later is the most that a loaded stage may still take of one memory.
func (f *Footprint) Later() tensor.Bytes { return f.Expansion + f.Constants + f.Conditioning }

// Keeps is how many conditionings a stage keeps things of that stay the same over the
// steps of a run: one for each forward in flight, and for both branches of a run.
func Keeps(inFlight int) int { return max(inFlight, 2) }

// Kept is what those things take at most, where nobody else needs the memory: it is
// no part of Peak.
func (s *Stage) Kept() (n tensor.Bytes, err error) {
	launches, err := s.Program.Stage(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		return 0, err
	}
	names, err := s.Program.Steady(s.Head, s.First)
	if err != nil {
		return 0, err
	}
	for _, p := range names.Parts(launches, s.Tail).Of(func(int) bool { return true }) {
		if p != nil {
			n += p.Bytes()
		}
	}
	return n * tensor.Bytes(max(Keeps(s.InFlight), CacheCount(s.Program))), nil
}

// Idle is what a stage keeps of the device while another one has it by turns.
func (f *Footprint) Idle() tensor.Bytes {
	if f.own {
		return f.Constants
	}
	return f.Bounce + IdleRAM(f.Constants+f.Regions+f.Conditioning, f.Reading)
}

// IdleRAM is what an idle stage takes of RAM that it computes in. The other one reads its
// weights beside such regions of its own, which its peak does not count together.
func IdleRAM(regions, reading tensor.Bytes) tensor.Bytes { return regions + min(regions, reading) }

// HostIdle is what the turns take of RAM, beside HostPeak: with aside, the weights of
// a device with memory of its own are there meanwhile.
func (f *Footprint) HostIdle(aside bool) tensor.Bytes {
	switch {
	case !f.own:
		return 0
	case aside:
		return f.Weights
	}
	return f.Reading
}

// Of sums up what a stage takes with its launches. It fails for a stage that the
// program does not have.
func (s *Stage) Of(launches []Launch) (Footprint, error) {
	f := Footprint{stored: s.Stored, own: s.Own, State: 2 * State(s.Program), Travel: Sum(s.Program.Travel)}
	f.Caches = s.cacheBytes()
	constants := map[string]bool{}
	quantised := tensor.Bytes(0)
	for i := range launches {
		l := &launches[i]
		switch size := s.AtRest(l); l.Rest {
		case Device:
			f.Weights += size
		case RAM:
			f.RAM += size
		case Disk:
			if l.Quantised {
				quantised = max(quantised, l.File)
			}
		}
		f.Scratch, f.Expansion = max(f.Scratch, l.Scratch), max(f.Expansion, l.Expansion)
		for _, id := range l.Segment.Constants {
			if v := &l.Segment.Values[id]; !constants[v.Name] {
				constants[v.Name] = true
				f.Constants += v.Bytes
			}
		}
	}
	raw, second := s.Reading(launches)
	f.Reading = raw + second
	g := s.Staging(launches)
	f.Staging = tensor.Bytes(g.Depth)*g.Slot + g.Raw
	f.Bounce = tensor.Bytes(g.Bounces)*g.Bounce + quantised
	in, err := s.Input(s.Program)
	if err != nil {
		return Footprint{}, err
	}
	out, err := s.Output(s.Program)
	if err != nil {
		return Footprint{}, err
	}
	inFlight := tensor.Bytes(max(s.InFlight, 1))
	f.Regions = inFlight * (in.Bytes + out.Bytes)
	conditioning := tensor.Bytes(0)
	if s.Head {
		conditioning = graph.ConditioningLayout(s.Program).Bytes
	}
	f.Conditioning = inFlight * conditioning
	if s.Own {
		f.Near = in.Bytes + out.Bytes + conditioning
	}
	return f, nil
}

// Input is what arrives for one forward.
func (s *Stage) Input(p *graph.Program) (graph.Layout, error) {
	if s.Head {
		l, _ := graph.StepLayout(p)
		return l, nil
	}
	return graph.BoundaryLayout(p, s.First)
}

// Output is what leaves.
func (s *Stage) Output(p *graph.Program) (graph.Layout, error) {
	if s.Tail {
		return graph.OutputLayout(p), nil
	}
	return graph.BoundaryLayout(p, s.First+s.Blocks)
}

// Aligned is graph.Aligned under its released name.
func Aligned(n tensor.Bytes) tensor.Bytes { return graph.Aligned(n) }

// panelRows is how many rows of a matrix the native engine packs together.
const panelRows = 32

// InPanels is a matrix [n,k] as the native engine packs it: in whole panels, and bf16 in pairs.
func InPanels(s tensor.Shape, compute tensor.DType) tensor.Shape {
	n, k := (s[0]+panelRows-1)/panelRows*panelRows, s[1]
	if compute == tensor.BF16 {
		k += k % 2
	}
	return tensor.Shape{n, k}
}

// Sum is what tensors take one after another.
func Sum(ts []graph.Tensor) (n tensor.Bytes) {
	for i := range ts {
		n += Aligned(ts[i].Bytes)
	}
	return n
}

// State is the largest state between two segments.
func State(p *graph.Program) (n tensor.Bytes) {
	for i := range p.Runs {
		n = max(n, Sum(p.Runs[i].State))
	}
	return n
}
