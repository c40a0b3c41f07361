// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/internal/models/linear"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// StorageFP8 is the storage of weights in fp8 with a scale for each 64 values,
// by choice.
const StorageFP8 = "fp8"

// ClassFP8 is what that adds to a numerics class.
const ClassFP8 = "+fp8b64"

// StageShape says what a stage holds and how.
type StageShape struct {
	First, Blocks int
	Head, Tail    bool
	Stored        bool // weights rest as in the file
	Slots         int  // staging buffers for that; at least 1
	InFlight      int
	Tiers         []Tier // where blocks rest that do not rest on the device
	Ring          int    // staging buffers for those; 0: 2
	Storage       string // StorageFP8: blocks rest so
	Compute       string // ComputeInt8: layers of int8 codes are packed as such
	Own           bool   // the device computes in memory of its own, beside RAM
	Panels        bool   // its engine packs matrices in whole panels; counted of ranks, whose rows are any number
	// Kernels are the stage's fused kernels, and Products the file's demands on them, as in Model.
	Kernels  kernels.Set
	Products map[string]quantised.Product
	// Needed are the weights that it has, of the head and of each run's blocks; nil: all.
	Needed []map[string]bool
}

// tierOf returns the tier in which a block is kept.
func (s *StageShape) tierOf(block int) Tier {
	for _, t := range s.Tiers {
		if block < t.First || block >= t.First+t.Blocks {
			continue
		}
		if t.Kind == placement.TierRAM && !s.Own {
			break // its memory is the RAM
		}
		return t
	}
	return Tier{Kind: placement.TierDevice}
}

// kinds pairs the words of placement with those of memory.
func kinds() map[placement.TierKind]footprint.Kind {
	return map[placement.TierKind]footprint.Kind{
		placement.TierDevice: footprint.Device, placement.TierDonor: footprint.Donor, placement.TierRAM: footprint.RAM,
		placement.TierRemote: footprint.Remote, placement.TierDisk: footprint.Disk,
	}
}

// Footprint is what a stage takes of memory, but for its engine's own, which is the
// node's overhead.
type Footprint struct {
	footprint.Footprint
	Tiers []tensor.Bytes // at rest, of each tier
	File  tensor.Bytes   // what of the file rests on the device
	Kept  tensor.Bytes   // over the steps of runs, where nobody else needs it
}

// read is about what loading reads of the file: blocks of tiers count as they rest.
func (f *Footprint) read() uint64 {
	all := f.File
	for _, n := range f.Tiers {
		all += n
	}
	return uint64(all)
}

// StageFootprint is the memory of a stage for weights stored in the given
// dtypes, by resolved name.
func StageFootprint(p *graph.Program, stored map[string]tensor.DType, s StageShape) (Footprint, error) {
	list, err := p.Stage(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		return Footprint{}, err
	}
	return footprintOf(p, list, stored, s)
}

// footprintOf is the memory of a stage that executes these launches.
func footprintOf(p *graph.Program, list []graph.Launch, stored map[string]tensor.DType, s StageShape) (Footprint, error) {
	takes := footprint.Stage{
		Program: p, First: s.First, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail,
		Stored: s.Stored, Slots: s.Slots, Ring: s.Ring, InFlight: s.InFlight, Own: s.Own,
	}
	file := tensor.Bytes(0)
	words, tiers := kinds(), make([]tensor.Bytes, len(s.Tiers))
	launches := make([]footprint.Launch, len(list))
	for i, l := range list {
		as, rest := weightFormats{compute: s.Compute, kernels: s.Kernels, products: s.Products, panels: s.Panels}, Tier{Kind: placement.TierDevice}
		if l.Block >= 0 {
			as.storage, rest = s.Storage, s.tierOf(l.Block)
		}
		if s.Needed != nil && l.Segment != p.Tail {
			as.needed = s.Needed[1+l.Run]
		}
		w, err := weigh(p, l.Segment, l.Index, stored, as)
		if err != nil {
			return Footprint{}, err
		}
		launches[i] = footprint.Launch{
			Segment: l.Segment, Rest: words[rest.Kind], File: w.file, Stored: w.stored, Packed: w.packed, Quantised: w.stored != w.file,
			Scratch: l.Segment.Arena + w.temporaries,
		}
		if rest.Kind == placement.TierDevice {
			file += w.file
		}
		for k, t := range s.Tiers {
			if l.Block >= t.First && l.Block < t.First+t.Blocks {
				tiers[k] += takes.AtRest(&launches[i])
			}
		}
	}
	f, err := takes.Of(launches)
	if err != nil {
		return Footprint{}, err
	}
	kept, err := takes.Kept()
	return Footprint{Footprint: f, Tiers: tiers, File: file, Kept: kept}, err
}

// weight is one segment's weights as in the file, as they rest and at the
// compute dtype.
type weight struct {
	file, stored, packed tensor.Bytes
	temporaries          tensor.Bytes // that their fused kernels allocate beside the arena
}

// weightFormats describes how a deployment stores its weights.
type weightFormats struct {
	storage, compute string
	kernels          kernels.Set
	products         map[string]quantised.Product
	panels           bool            // see StageShape
	needed           map[string]bool // weights, as the model names them; nil: all
}

// outsideBlocks returns the formats of the head, the tail and entries, which are stored as in the file.
func (as weightFormats) outsideBlocks() weightFormats {
	as.storage = ""
	return as
}

func weigh(p *graph.Program, s *graph.Segment, index int, stored map[string]tensor.DType, as weightFormats) (weight, error) {
	s = linear.Choice{Kernels: as.kernels}.Segment(s, func(w graph.WeightID) linear.Weight {
		name, _, _ := columns.PartOf(graph.Resolve(s.Weights[w].Name, index))
		return linear.File{Stored: stored, Products: as.products}.Weight(name)
	})
	var out weight
	if len(as.kernels) > 0 {
		out.temporaries = linear.Temporaries(s)
	}
	roles := linear.Roles(s)
	matrix := map[graph.WeightID]bool{}
	for i := range s.Steps {
		if x := &s.Steps[i]; x.Op == graph.OpLinear {
			matrix[x.Weights[0]] = true
		}
	}
	for i, w := range s.Weights {
		if as.needed != nil && !as.needed[w.Name] {
			continue
		}
		name, _, _ := columns.PartOf(graph.Resolve(w.Name, index))
		d, ok := stored[name]
		if !ok {
			return weight{}, fmt.Errorf("%s: the checkpoint has no weight %q", s.Name, name)
		}
		rests, packed := d, w.Shape
		if matrix[graph.WeightID(i)] && as.panels {
			packed = footprint.InPanels(w.Shape, p.Compute)
		}
		if matrix[graph.WeightID(i)] && as.storage == StorageFP8 {
			rests = tensor.StorageF8(w.Shape, d)
		}
		if _, codes := d.Int8(); roles[i] != "" || codes && matrix[graph.WeightID(i)] && as.compute == ComputeInt8 {
			n, err := w.Shape.Bytes(d)
			if err != nil {
				return weight{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
			}
			out.file, out.stored = out.file+footprint.Aligned(n), out.stored+footprint.Aligned(n)
			if n = graph.Int8Bytes(packed); roles[i] != "" {
				n = linear.PackedBytes(roles[i], w.Shape)
			}
			out.packed += footprint.Aligned(n)
			continue
		}
		for _, x := range []struct {
			shape tensor.Shape
			d     tensor.DType
			to    *tensor.Bytes
		}{{w.Shape, d, &out.file}, {w.Shape, rests, &out.stored}, {packed, s.WeightDType(i), &out.packed}} {
			n, err := x.shape.Bytes(x.d)
			if err != nil {
				return weight{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
			}
			*x.to += footprint.Aligned(n)
		}
	}
	return out, nil
}
