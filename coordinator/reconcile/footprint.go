// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/columns"
	"github.com/distorch/distorch/model/linear"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// StorageFP8 is the optional storage of weights in fp8, with one scale per 64 values.
const StorageFP8 = "fp8"

// ClassFP8 is the suffix that StorageFP8 adds to a numerics class.
const ClassFP8 = "+fp8b64"

// StageShape describes the blocks of a stage and how their weights are stored.
type StageShape struct {
	First, Blocks int
	Head, Tail    bool
	Stored        bool // weights are kept in the file's format
	Slots         int  // staging buffers for dequantising them; at least 1
	InFlight      int
	Tiers         []Tier // the places of the offloaded blocks
	Ring          int    // staging buffers for offloaded blocks; 0 means 2
	Storage       string // StorageFP8: blocks are stored in fp8
	Compute       string // ComputeInt8: int8 layers are packed as int8
	Own           bool   // the device has its own memory, separate from RAM
	Panels        bool   // count the native engine's padding of matrices to whole panels; set for ranks and shards
	// Kernels are the stage's fused kernels, and Products the file's requirements for them, as in Model.
	Kernels  kernels.Set
	Products map[string]quantised.Product
	// Needed has the weights that the stage holds, for the head and for each run's blocks. Nil means all.
	Needed []map[string]bool

	shard *footprint.Shards // nil unless the stage is a sharded member
}

// tierOf returns the tier in which a block is kept.
func (s *StageShape) tierOf(block int) Tier {
	for _, t := range s.Tiers {
		if block < t.First || block >= t.First+t.Blocks {
			continue
		}
		if t.Kind == placement.TierRAM && !s.Own {
			break // the device computes in RAM, so the block is resident
		}
		return t
	}
	return Tier{Kind: placement.TierDevice}
}

// footprintKinds maps the tier kinds of package placement to those of package footprint.
func footprintKinds() map[placement.TierKind]footprint.Kind {
	return map[placement.TierKind]footprint.Kind{
		placement.TierDevice: footprint.Device, placement.TierDonor: footprint.Donor, placement.TierRAM: footprint.RAM,
		placement.TierRemote: footprint.Remote, placement.TierDisk: footprint.Disk,
	}
}

// Footprint is the memory that a stage needs. It excludes the engine's own memory, which is Device.Overhead.
type Footprint struct {
	footprint.Footprint
	Tiers []tensor.Bytes // bytes stored in each tier
	File  tensor.Bytes   // size in the file of the resident weights
	Kept  tensor.Bytes   // the step cache, which is evicted if its memory is needed
}

// loadBytes estimates how many bytes of the file a load reads. Offloaded blocks count with their size in their tier.
func (f *Footprint) loadBytes() uint64 {
	all := f.File
	for _, n := range f.Tiers {
		all += n
	}
	return uint64(all)
}

// StageFootprint returns the memory that a stage needs. stored has the dtype of each weight, by resolved name.
func StageFootprint(p *graph.Program, stored map[string]tensor.DType, s StageShape) (Footprint, error) {
	list, err := p.Stage(s.First, s.Blocks, s.Head, s.Tail)
	if err != nil {
		return Footprint{}, err
	}
	return footprintOf(p, list, stored, s)
}

// footprintOf returns the memory of a stage that executes the given launches.
func footprintOf(p *graph.Program, list []graph.Launch, stored map[string]tensor.DType, s StageShape) (Footprint, error) {
	takes := footprint.Stage{
		Program: p, First: s.First, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail,
		Stored: s.Stored, Slots: s.Slots, Ring: s.Ring, InFlight: s.InFlight, HasDedicatedMemory: s.Own, Sharded: s.shard != nil,
	}
	file := tensor.Bytes(0)
	kinds, tiers := footprintKinds(), make([]tensor.Bytes, len(s.Tiers))
	launches := make([]footprint.Launch, len(list))
	for i, l := range list {
		as, rest := weightFormats{compute: s.Compute, kernels: s.Kernels, products: s.Products, panels: s.Panels}, Tier{Kind: placement.TierDevice}
		if l.Block >= 0 {
			as.storage, rest = s.Storage, s.tierOf(l.Block)
		}
		if s.Needed != nil && l.Segment != p.Tail {
			as.needed = s.Needed[1+l.Run]
		}
		w, err := weightSizesOf(p, l.Segment, l.Index, stored, as)
		if err != nil {
			return Footprint{}, err
		}
		launches[i] = footprint.Launch{
			Segment: l.Segment, Tier: kinds[rest.Kind], File: w.file, Stored: w.stored, Packed: w.packed, Quantised: w.stored != w.file,
			Scratch: l.Segment.Arena + w.temporaries,
		}
		if s.shard != nil {
			launches[i].Scratch = s.shard.Scratch(w.temporaries)
			launches[i].Dequantisation = expansionBytes(s.shard.Engine(), l, stored)
		}
		if rest.Kind == placement.TierDevice {
			file += w.file
		}
		for k, t := range s.Tiers {
			if l.Block >= t.First && l.Block < t.First+t.Blocks {
				tiers[k] += takes.BytesInTier(&launches[i])
			}
		}
	}
	f, err := takes.Of(launches)
	if err != nil {
		return Footprint{}, err
	}
	kept, err := takes.StepCacheBytes()
	return Footprint{Footprint: f, Tiers: tiers, File: file, Kept: kept}, err
}

// weightSizes is the size of one segment's weights: in the file, in the stored form, and packed in the compute dtype.
type weightSizes struct {
	file, stored, packed tensor.Bytes
	temporaries          tensor.Bytes // memory that their fused kernels allocate outside the arena
}

// weightFormats describes how a deployment stores its weights.
type weightFormats struct {
	storage, compute string
	kernels          kernels.Set
	products         map[string]quantised.Product
	panels           bool            // see StageShape
	needed           map[string]bool // the weights to count, by their names in the model; nil: all
}

// outsideBlocks returns the formats of the head, the tail and entries, which are stored as in the file.
func (as weightFormats) outsideBlocks() weightFormats {
	as.storage = ""
	return as
}

func weightSizesOf(p *graph.Program, s *graph.Segment, index int, stored map[string]tensor.DType, as weightFormats) (weightSizes, error) {
	s = linear.Choice{Kernels: as.kernels}.Segment(s, func(w graph.WeightID) linear.Weight {
		name, _, _ := columns.PartOf(graph.Resolve(s.Weights[w].Name, index))
		return linear.File{Stored: stored, Products: as.products}.Weight(name)
	})
	var out weightSizes
	if len(as.kernels) > 0 {
		out.temporaries = linear.Temporaries(s)
	}
	roles := linear.Roles(s)
	matrix, kernel := map[graph.WeightID]bool{}, map[graph.WeightID]bool{}
	for i := range s.Steps {
		if x := &s.Steps[i]; x.Op == graph.OpLinear {
			matrix[x.Weights[0]] = true
		} else if x.Op == graph.OpConv3x3 {
			kernel[x.Weights[0]] = true
		}
	}
	for i, w := range s.Weights {
		if as.needed != nil && !as.needed[w.Name] {
			continue
		}
		name, _, _ := columns.PartOf(graph.Resolve(w.Name, index))
		d, ok := stored[name]
		if !ok {
			return weightSizes{}, fmt.Errorf("%s: the checkpoint has no weight %q", s.Name, name)
		}
		rests, packed := d, w.Shape
		if (matrix[graph.WeightID(i)] || kernel[graph.WeightID(i)]) && as.panels {
			packed = append(footprint.InPanels(w.Shape, p.Compute), w.Shape[2:]...)
		}
		if matrix[graph.WeightID(i)] && as.storage == StorageFP8 {
			rests = tensor.StorageF8(w.Shape, d)
		}
		if _, codes := d.Int8(); roles[i] != "" || codes && matrix[graph.WeightID(i)] && as.compute == ComputeInt8 {
			n, err := w.Shape.Bytes(d)
			if err != nil {
				return weightSizes{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
			}
			out.file, out.stored = out.file+graph.Aligned(n), out.stored+graph.Aligned(n)
			if n = graph.Int8Bytes(packed); roles[i] != "" {
				n = linear.PackedBytes(roles[i], w.Shape)
			}
			out.packed += graph.Aligned(n)
			continue
		}
		for _, x := range []struct {
			shape tensor.Shape
			d     tensor.DType
			to    *tensor.Bytes
		}{{w.Shape, d, &out.file}, {w.Shape, rests, &out.stored}, {packed, s.WeightDType(i), &out.packed}} {
			n, err := x.shape.Bytes(x.d)
			if err != nil {
				return weightSizes{}, fmt.Errorf("%s: weight %q: %w", s.Name, name, err)
			}
			*x.to += graph.Aligned(n)
		}
	}
	return out, nil
}
