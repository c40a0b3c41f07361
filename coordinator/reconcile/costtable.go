// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner/arithmetic"
)

// costTable describes a model at one workload for package placement, in both weight forms: packed for the
// engine, and as stored in the file.
type costTable struct {
	program         *graph.Program
	packed          placement.Model
	stored          placement.Model
	storedIsSmaller bool // the stored form takes less memory, so it is worth placing too
	storage         string
	work            arithmetic.Work
	int8Fraction    float64 // fraction of the linear layers' FLOPs that is computed in int8
	// slack is, by form, the part of a stage's scratch memory that a discrete GPU keeps in host RAM.
	slack [2]placement.Bytes
	host  placement.Bytes // maximum host RAM of a stage on a discrete GPU, without its tiers
	group groupCost       // of a sequence-parallel stage
	// The maximum memory that a stage keeps on its device while the other model of a pair uses it: on a device
	// that computes in RAM, and on a discrete GPU.
	idle, idleDiscrete placement.Bytes
	// discrete holds, by form, the tables for clusters in which only discrete GPUs compute. They need no slack.
	discrete [2]placement.Model
}

// model returns the table of a weight form. isDiscrete means that only discrete GPUs compute.
func (t *costTable) model(form int, isDiscrete bool) placement.Model {
	switch {
	case isDiscrete:
		return t.discrete[form]
	case form == formStored:
		return t.stored
	}
	return t.packed
}

// The weight forms: packed for the engine, or as stored in the file and dequantised for each use.
const (
	formPacked = iota
	formStored
)

// Tables returns the block tables of a specialised model for package placement. In packed, the weights are
// packed for the engine. In file, they are as stored in the file and are dequantised for every block. stored
// has the file's dtype of each weight.
func Tables(name string, p *graph.Program, stored map[string]tensor.DType, inFlight int) (packed, file placement.Model, err error) {
	t, err := newCostTable(name, p, stored, weightFormats{}, inFlight)
	if err != nil {
		return packed, file, err
	}
	return t.packed, t.stored, nil
}

// GPUTables is [Tables] for discrete GPUs, which keep some buffers in their node's RAM.
func GPUTables(name string, p *graph.Program, stored map[string]tensor.DType, inFlight int) (packed, file placement.Model, err error) {
	t, err := newCostTable(name, p, stored, weightFormats{}, inFlight)
	if err != nil {
		return packed, file, err
	}
	return t.discrete[formPacked], t.discrete[formStored], nil
}

// newCostTable converts a program to cost tables. The scratch of each piece includes the buffers of all
// forwards in flight, so placement must not multiply by their number.
func newCostTable(name string, p *graph.Program, stored map[string]tensor.DType, as weightFormats, inFlight int) (*costTable, error) {
	common, edge, head, err := stageOverhead(p, inFlight)
	if err != nil {
		return nil, err
	}
	dtype := placement.DType(strings.ToLower(p.Compute.String()))
	step, _ := graph.StepLayout(p)
	base := placement.Model{
		Name: name, ComputeDType: dtype, StoredDType: dominantStoredDType(p, stored),
		Vec: bytesOf(footprint.Sum(p.Travel)), Input: bytesOf(step.Bytes), Output: bytesOf(graph.OutputLayout(p).Bytes),
	}
	t := &costTable{program: p, packed: base, stored: base, storage: as.storage, int8Fraction: int8FractionOf(p, stored, as), slack: [2]placement.Bytes{math.MaxInt64, math.MaxInt64}}
	var discreteScratch []placement.Bytes     // of the head, the tail and each run's block
	var maxDiscreteScratch [2]placement.Bytes // by form
	n := tensor.Bytes(inFlight)
	reading := tensor.Bytes(0)
	piece := func(segments []*graph.Segment, count int, extra tensor.Bytes, as weightFormats) (packed, file placement.Cost, err error) {
		w, cost, arena, err := segmentCosts(p, segments, count, stored, as)
		if err != nil {
			return packed, file, err
		}
		packed = placement.Cost{
			Weights: bytesOf(w.packed), Linear: float64(cost.LinearFLOPs), Attention: float64(cost.AttentionFLOPs),
			Elementwise: placement.Bytes(cost.MovedBytes),
		}
		file = packed
		working := arena + common + extra
		packed.Scratch = bytesOf(max(working, w.file))
		file.Scratch = bytesOf(working)
		// A discrete GPU holds one input, one output and one conditioning buffer. The others are in RAM.
		needs := bytesOf(working - (2*n-2)*edge - extra/n*(n-1))
		maxDiscreteScratch = [2]placement.Bytes{max(maxDiscreteScratch[0], needs), max(maxDiscreteScratch[1], needs)}
		discreteScratch = append(discreteScratch, needs)
		reading = max(reading, w.file+w.packed)
		file.Weights, file.Staging, file.DequantiseBytes = bytesOf(w.stored), bytesOf(w.packed), bytesOf(w.packed)
		return packed, file, nil
	}
	outside := as.outsideBlocks()
	if t.packed.Head, t.stored.Head, err = piece([]*graph.Segment{p.Head}, 1, head, outside); err != nil {
		return nil, err
	}
	if t.packed.Tail, t.stored.Tail, err = piece([]*graph.Segment{p.Tail}, 1, 0, outside); err != nil {
		return nil, err
	}
	for i := range p.Runs {
		r := &p.Runs[i]
		segments := []*graph.Segment{r.Block}
		if r.Entry != nil {
			segments = append(segments, r.Entry)
		}
		packed, file, err := piece(segments, r.Count, 0, as)
		if err != nil {
			return nil, err
		}
		run := placement.Run{Name: r.Name, Count: r.Count, Block: packed, Boundary: bytesOf(footprint.Sum(r.State))}
		if piece := r.Block.Recorded(); piece != nil {
			run.Boundary = bytesOf(piece.Boundary)
		}
		t.packed.Runs = append(t.packed.Runs, run)
		t.slack[formPacked] = min(t.slack[formPacked], packed.Scratch)
		t.slack[formStored] = min(t.slack[formStored], file.Scratch)
		run.Block = file
		t.stored.Runs = append(t.stored.Runs, run)
	}
	if err := cmp.Or(t.setExchangeCosts(stored, as), blocktable.ApplyCaches(&t.packed, p), blocktable.ApplyCaches(&t.stored, p)); err != nil {
		return nil, err
	}
	for i := range t.slack { // every stage has a block
		t.slack[i] = max(0, t.slack[i]-maxDiscreteScratch[i])
	}
	t.storedIsSmaller = t.isStoredSmaller(len(as.kernels) > 0)
	t.host = bytesOf(max(reading, 2*n*edge+head))
	constants := constantBytes(p)
	t.idle, t.idleDiscrete = bytesOf(footprint.IdleRAM(constants+2*n*edge+head, reading)), bytesOf(constants)
	if as.storage != "" {
		base.StoredDType = placement.DType(as.storage)
		t.packed.StoredDType, t.stored.StoredDType = base.StoredDType, base.StoredDType
	}
	t.discrete = [2]placement.Model{withScratch(t.packed, discreteScratch), withScratch(t.stored, discreteScratch)}
	return t, nil
}

// isStoredSmaller reports whether the weights take less memory in the file's format. With fused
// kernels, the padding of packed codes is no reason to pack them for each use.
func (t *costTable) isStoredSmaller(hasKernels bool) bool {
	if hasKernels {
		return t.stored.Weights() < t.packed.Weights()/100*99
	}
	return t.stored.Weights() < t.packed.Weights()
}

// withScratch returns a model with other scratch sizes for its head, its tail and the blocks of
// each run.
func withScratch(m placement.Model, scratch []placement.Bytes) placement.Model {
	m.Head.Scratch, m.Tail.Scratch = scratch[0], scratch[1]
	m.Runs = slices.Clone(m.Runs)
	for i := range m.Runs {
		m.Runs[i].Block.Scratch = scratch[2+i]
	}
	return m
}

func bytesOf(n tensor.Bytes) placement.Bytes { return placement.Bytes(n) }

func constantBytes(p *graph.Program) (n tensor.Bytes) {
	for i := range p.Constants {
		n += p.Constants[i].Bytes
	}
	return n
}

// stageOverhead returns the memory that every stage needs besides its weights and arena, the size of the
// largest input or output buffer, and the additional memory of the head. It assumes the largest buffer on
// both sides of a stage.
func stageOverhead(p *graph.Program, inFlight int) (every, edge, head tensor.Bytes, err error) {
	edge = graph.OutputLayout(p).Bytes
	if l, _ := graph.StepLayout(p); l.Bytes > edge {
		edge = l.Bytes
	}
	splitPoint := 0
	for _, r := range p.Runs {
		l, err := graph.BoundaryLayout(p, splitPoint)
		if err != nil {
			return 0, 0, 0, err
		}
		edge = max(edge, l.Bytes)
		splitPoint += r.Count
	}
	last, err := graph.BoundaryLayout(p, splitPoint)
	if err != nil {
		return 0, 0, 0, err
	}
	edge = max(edge, last.Bytes)
	n := tensor.Bytes(inFlight)
	every = 2*n*edge + 2*footprint.State(p) + footprint.Sum(p.Travel) + constantBytes(p)
	return every, edge, n * graph.ConditioningLayout(p).Bytes, nil
}

// segmentCosts returns the largest weight sizes, the mean work and the arena size over count executions of
// the first segment. The other segments run once, with the first execution.
func segmentCosts(p *graph.Program, segments []*graph.Segment, count int, stored map[string]tensor.DType, as weightFormats) (w weightSizes, c graph.Cost, arena tensor.Bytes, err error) {
	for i := range count {
		one, err := weightSizesOf(p, segments[0], i, stored, as)
		if err != nil {
			return w, c, 0, err
		}
		w.file, w.stored, w.packed = max(w.file, one.file), max(w.stored, one.stored), max(w.packed, one.packed)
		arena = max(arena, segments[0].Arena+one.temporaries)
	}
	c = segments[0].Cost
	for _, s := range segments[1:] {
		extra, err := weightSizesOf(p, s, 0, stored, as.outsideBlocks())
		if err != nil {
			return w, c, 0, err
		}
		w.file += extra.file
		w.stored += extra.stored
		w.packed += extra.packed
		n := int64(count)
		c.LinearFLOPs += s.Cost.LinearFLOPs / n
		c.AttentionFLOPs += s.Cost.AttentionFLOPs / n
		c.MovedBytes += s.Cost.MovedBytes / n
		arena = max(arena, s.Arena+extra.temporaries)
	}
	return w, c, arena, nil
}

// dominantStoredDType returns the dtype in which most weights are stored, by its name in package
// placement.
func dominantStoredDType(p *graph.Program, stored map[string]tensor.DType) placement.DType {
	bytes := map[tensor.DType]tensor.Bytes{}
	for _, r := range p.Runs {
		for _, w := range r.Block.Weights {
			if d, ok := stored[graph.WholeWeight(graph.Resolve(w.Name, 0))]; ok {
				if n, err := w.Shape.Bytes(d); err == nil {
					bytes[d] += n * tensor.Bytes(r.Count)
				}
			}
		}
	}
	if len(bytes) == 0 {
		return ""
	}
	best := slices.MaxFunc(slices.Sorted(maps.Keys(bytes)), func(a, b tensor.DType) int { return cmp.Compare(bytes[a], bytes[b]) })
	return placement.DType(strings.ToLower(best.String()))
}
