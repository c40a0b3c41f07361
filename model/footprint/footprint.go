// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package footprint computes the memory footprint of a stage. The coordinator plans and the agent allocates by
// this one formula.
//
// coordinator/reconcile imports it with weight sizes from the checkpoint's header, and agent/stage with the
// sizes that its engine packs. It is pure and imports only model/graph, its package shares, and model/tensor.
package footprint

import (
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Stage is a consecutive range of a model's blocks that runs on one device, with the settings that
// affect its memory. A forward is one pass of an input through the model.
type Stage struct {
	Program            *graph.Program // at the workload's dimensions
	First, Blocks      int            // block indices count across all runs of blocks
	Head, Tail         bool
	Stored             bool // weights stay in the file's format and are packed for each use
	Slots, Ring        int  // staging slots for packing (at least 1) and for offloaded weights (0 means 2)
	InFlight           int  // concurrent forwards, at least 1
	HasDedicatedMemory bool // the device has dedicated memory, separate from RAM
	Sharded            bool // the state is in the buffers of a sharded member, which Shards sizes
}

// Launch is one execution of a segment, with the size of its weights in each of their formats.
type Launch struct {
	Segment   *graph.Segment
	Tier      Kind         // where its weights are kept; always Device for the head, the tail and entries
	File      tensor.Bytes // size in the checkpoint
	Stored    tensor.Bytes // size when kept unpacked
	Packed    tensor.Bytes // size in the engine's layout; 0 if the segment has no weights
	Quantised bool         // quantised on loading, so Stored differs from the file's format
	// Scratch is the engine's working memory, including the segment's arena. Dequantisation is the
	// engine's temporary memory for packing weights. The planner estimates the engine's share
	// of these only for sharded members. Otherwise each node's overhead reserve covers it.
	Scratch, Dequantisation tensor.Bytes
}

// Footprint is the memory of a stage, broken down by purpose.
type Footprint struct {
	Weights        tensor.Bytes // weights that are resident on the device
	RAM            tensor.Bytes // weights that are offloaded to the node's RAM
	Reading        tensor.Bytes // RAM buffers for loading, freed before forwards run
	Staging        tensor.Bytes // slots on the device
	Bounce         tensor.Bytes // RAM buffers for weights that come from disk or another node
	Scratch        tensor.Bytes // the maximum over the stage's segments
	Dequantisation tensor.Bytes // the maximum over the stage's segments
	State          tensor.Bytes // two buffers between segments
	Travel         tensor.Bytes
	Caches         tensor.Bytes // of a causal model; they are on the device even if its weights are offloaded
	Regions        tensor.Bytes // input and output of each forward in flight, in RAM
	DeviceCopies   tensor.Bytes // the device's copies of one forward's input, output and conditioning
	Constants      tensor.Bytes // for one sampling run
	Conditioning   tensor.Bytes // for one sampling run: one guidance branch for each forward in flight, in RAM
	stored, own    bool
}

// device returns the device memory in use while forwards run, excluding weights.
func (f *Footprint) device() tensor.Bytes {
	return f.Staging + f.Dequantisation + f.Scratch + f.State + f.Travel + f.Caches + f.DeviceCopies + f.Constants
}

// Peak returns the peak use of device memory. For a device that computes in RAM, this includes all
// of the stage's memory.
func (f *Footprint) Peak() tensor.Bytes {
	if f.own {
		return f.Weights + f.device()
	}
	loading := f.Staging + f.Reading
	if !f.stored { // weights that stay packed are packed during loading
		loading += f.Dequantisation
	}
	return f.Weights + f.RAM + f.Bounce + max(loading, f.device()+f.Regions+f.Conditioning)
}

// HostPeak returns the peak use of RAM for a device with dedicated memory. It returns 0 for other
// devices, whose Peak includes it.
func (f *Footprint) HostPeak() tensor.Bytes {
	if !f.own {
		return 0
	}
	return f.RAM + f.Bounce + max(f.Reading, f.Regions+f.Conditioning)
}

// Later returns the maximum that a stage may still allocate in any one memory after it has loaded.
func (f *Footprint) Later() tensor.Bytes { return f.Dequantisation + f.Constants + f.Conditioning }

// CachedConditionings returns the number of conditionings for which a stage caches step-invariant values: one for
// each forward in flight, and at least two for the guidance branches of a sampling run.
func CachedConditionings(inFlight int) int { return max(inFlight, 2) }

// StepCacheBytes returns the maximum size of the stage's step cache, which holds step-invariant values. Peak
// excludes it, because the cache uses only memory that nothing else needs.
func (s *Stage) StepCacheBytes() (n tensor.Bytes, err error) {
	launches, err := s.Program.Stage(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		return 0, err
	}
	names, err := s.Program.StepInvariants(s.Head, s.First)
	if err != nil {
		return 0, err
	}
	for _, p := range names.AnalyseLaunches(launches, s.Tail).Split(func(int) bool { return true }) {
		if p != nil {
			n += p.Bytes()
		}
	}
	return n * tensor.Bytes(max(CachedConditionings(s.InFlight), CacheCount(s.Program))), nil
}

// Idle returns the device memory that a stage keeps while another stage takes its turn on the device.
func (f *Footprint) Idle() tensor.Bytes {
	if f.own {
		return f.Constants
	}
	return f.Bounce + IdleRAM(f.Constants+f.Regions+f.Conditioning, f.Reading)
}

// IdleRAM returns the RAM to reserve for an idle stage that computes in RAM. It adds the overlap of
// regions and reading, because the active stage reads its weights while its own regions are
// allocated, and Peak counts only the larger of the two.
func IdleRAM(regions, reading tensor.Bytes) tensor.Bytes { return regions + min(regions, reading) }

// HostIdle returns the RAM that taking turns on a device with dedicated memory needs in addition to
// HostPeak. If aside is true, the idle stage's weights are parked in RAM. Otherwise they are read
// again for each turn.
func (f *Footprint) HostIdle(aside bool) tensor.Bytes {
	switch {
	case !f.own:
		return 0
	case aside:
		return f.Weights
	}
	return f.Reading
}

// Of returns the stage's footprint for its launches. It returns an error if the program has no such stage.
func (s *Stage) Of(launches []Launch) (Footprint, error) {
	f := Footprint{stored: s.Stored, own: s.HasDedicatedMemory}
	if !s.Sharded {
		f.State, f.Travel = 2*State(s.Program), Sum(s.Program.Travel)
	}
	f.Caches = s.cacheBytes()
	constants := map[string]bool{}
	quantised := tensor.Bytes(0)
	for i := range launches {
		l := &launches[i]
		switch size := s.BytesInTier(l); l.Tier {
		case Device:
			f.Weights += size
		case RAM:
			f.RAM += size
		case Disk:
			if l.Quantised {
				quantised = max(quantised, l.File)
			}
		}
		f.Scratch, f.Dequantisation = max(f.Scratch, l.Scratch), max(f.Dequantisation, l.Dequantisation)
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
	if s.HasDedicatedMemory {
		f.DeviceCopies = in.Bytes + out.Bytes + conditioning
	}
	return f, nil
}

// Input returns the layout of the stage's input for one forward.
func (s *Stage) Input(p *graph.Program) (graph.Layout, error) {
	if s.Head {
		l, _ := graph.StepLayout(p)
		return l, nil
	}
	return graph.BoundaryLayout(p, s.First)
}

// Output returns the layout of the stage's output for one forward.
func (s *Stage) Output(p *graph.Program) (graph.Layout, error) {
	if s.Tail {
		return graph.OutputLayout(p), nil
	}
	return graph.BoundaryLayout(p, s.First+s.Blocks)
}

// panelRows is how many rows of a matrix the native engine packs together.
const panelRows = 32

// InPanels returns the shape of an [n,k] matrix as the native engine packs it. n is rounded up to
// whole panels, and for bf16, k is rounded up to pairs.
func InPanels(s tensor.Shape, compute tensor.DType) tensor.Shape {
	n, k := (s[0]+panelRows-1)/panelRows*panelRows, s[1]
	if compute == tensor.BF16 {
		k += k % 2
	}
	return tensor.Shape{n, k}
}

// Sum returns the total size of tensors that are laid out consecutively, with alignment.
func Sum(ts []graph.Tensor) (n tensor.Bytes) {
	for i := range ts {
		n += graph.Aligned(ts[i].Bytes)
	}
	return n
}

// State returns the size of the largest state that passes between two segments.
func State(p *graph.Program) (n tensor.Bytes) {
	for i := range p.Runs {
		n = max(n, Sum(p.Runs[i].State))
	}
	return n
}
