// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// ShardedModel is a model whose blocks are sharded across ranks. It is valid for every request within the workload
// that it was created for.
type ShardedModel struct {
	ranks  int
	head   *block   // replicated on every rank
	blocks []*block // by run
}

// New shards the blocks of a program. weights are the ranks' relative shares of the work. With sums, a
// linear multiplies only the input columns that a rank holds, and the ranks add their partial sums. That
// transfers fewer bytes, but changes the order of additions, so the output is not bit-identical to that of
// one device.
func New(p *graph.Program, weights []float64, sums bool) (*ShardedModel, error) {
	if p.Model.HasCaches() {
		return nil, fmt.Errorf("tensor parallelism does not support the caches of this %s model: split it by layers", p.Model.Arch)
	}
	c := &ShardedModel{ranks: len(weights)}
	for _, w := range weights {
		if !(w > 0) {
			return nil, fmt.Errorf("shares %v: each must be above 0", weights)
		}
	}
	given, err := p.StepInvariants(true, 0)
	if err != nil {
		return nil, err
	}
	if c.head, err = propagateSharding(&p.Model.Head, p.Dims, nil, false, given); err != nil {
		return nil, fmt.Errorf("head: %w", err)
	}
	travels, err := p.StepInvariants(false, 0)
	if err != nil {
		return nil, err
	}
	for i := range p.Model.Runs {
		steady := maps.Clone(travels)
		for _, v := range p.Model.Runs[i].State { // state may be invariant before one block but not the next
			delete(steady, v.Name)
		}
		b, err := propagateSharding(&p.Model.Runs[i].Block, p.Dims, weights, sums, steady)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", p.Model.Runs[i].Name, err)
		}
		c.blocks = append(c.blocks, b)
	}
	return c, nil
}

// Sized is a ShardedModel at the dimensions of one request.
type Sized struct {
	Program *graph.Program
	// Between is the size of each rank's buffer for the values that pass between the steps of a block.
	Between tensor.Bytes
	ranks   int
	head    *sizedBlock
	blocks  []*sizedBlock
}

// sizedBlock is a block at the dimensions of a request, with locations for the values that pass between
// its steps.
type sizedBlock struct {
	*block
	name        string
	shapes      []tensor.Shape
	compute     tensor.DType
	places      map[graph.ValueID]place
	outputIndex map[graph.ValueID]int // for values that are written directly to the area Next
	bytes       tensor.Bytes          // the size of all places
	kept        tensor.Bytes          // the size of the step-invariant values, which come first
}

// place is a value's location from the step that computes it to the last step that reads it. If the value
// is gathered, the parts of all ranks are stored one after another.
type place struct {
	at, bytes   tensor.Bytes
	parts       []tensor.Bytes // by rank: the offset from at
	first, last int            // steps
	gathered    bool
	kept        bool // it is step-invariant and cached
}

// At sizes the cut for a request.
func (c *ShardedModel) At(p *graph.Program) (*Sized, error) {
	out := &Sized{Program: p, ranks: c.ranks}
	var err error
	if out.head, err = c.head.sizeFor(p, "head", c.ranks); err != nil {
		return nil, err
	}
	out.Between = out.head.bytes
	for i, b := range c.blocks {
		s, err := b.sizeFor(p, p.Model.Runs[i].Name, c.ranks)
		if err != nil {
			return nil, err
		}
		out.Between = max(out.Between, s.bytes)
		out.blocks = append(out.blocks, s)
	}
	return out, nil
}

func (b *block) sizeFor(p *graph.Program, name string, ranks int) (_ *sizedBlock, err error) {
	s := &sizedBlock{block: b, name: name, compute: p.Compute, outputIndex: map[graph.ValueID]int{}}
	if s.shapes, err = shapesOf(b.Graph, p.Dims); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	for k, id := range b.Outputs {
		if b.producer[id] >= 0 && !b.shardings[id].needsGather() && !b.isInvariant(id) {
			s.outputIndex[id] = k
		}
	}
	s.bytes = s.layOut(ranks)
	return s, nil
}

// Head is the run index that stands for the model's head.
const Head = -1

func (s *Sized) blockOf(run int) *sizedBlock {
	if run == Head {
		return s.head
	}
	return s.blocks[run]
}

// Steps returns the number of steps in each block of a run.
func (s *Sized) Steps(run int) int { return s.blockOf(run).steps }

// InvariantSteps returns the number of initial steps that compute step-invariant values. Afterwards these values
// are in the first CachedBytes bytes of Between, on every rank.
func (s *Sized) InvariantSteps(run int) int { return s.blockOf(run).invariantSteps }

// CachedBytes returns the size of the step-invariant values in each block of a run.
func (s *Sized) CachedBytes(run int) tensor.Bytes { return s.blockOf(run).kept }

// layOut assigns locations to the values that pass between steps, and returns the size of their buffer.
func (s *sizedBlock) layOut(ranks int) (peak tensor.Bytes) {
	s.places = map[graph.ValueID]place{}
	read := func(id graph.ValueID, at int, gathered bool) {
		by := s.producer[id]
		if _, out := s.outputIndex[id]; by < 0 || out || s.step[by] == at {
			return
		}
		p, ok := s.places[id]
		if !ok {
			p.first = s.step[by]
		}
		p.last, p.gathered, p.kept = max(p.last, at), p.gathered || gathered, p.kept || s.invariant[by] && at >= s.invariantSteps
		s.places[id] = p
	}
	for i := range s.Nodes {
		if s.step[i] >= 0 {
			for k, id := range s.Nodes[i].In {
				read(id, s.step[i], s.gathersInput(&s.Nodes[i], k))
			}
		}
	}
	for _, id := range s.Outputs {
		read(id, s.steps-1, s.shardings[id].needsGather())
	}
	ids := make([]graph.ValueID, 0, len(s.places))
	for id, p := range s.places {
		size := tensor.Bytes(s.Values[id].Kind.DType(s.compute).Size())
		for r := range ranks {
			p.parts = append(p.parts, 0)
			n := tensor.Bytes(0)
			if !s.shardings[id].isEmptyOn(r) {
				n = graph.Aligned(tensor.Bytes(elements(s.shardings[id].localShape(s.shapes[id], r))) * size)
			}
			if p.gathered {
				p.parts[r] = p.bytes
				p.bytes += n
			} else {
				p.bytes = max(p.bytes, n)
			}
		}
		s.places[id] = p
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b graph.ValueID) int {
		if x, y := s.places[a].kept, s.places[b].kept; x != y {
			if x {
				return -1
			}
			return 1
		}
		return cmp.Or(cmp.Compare(s.places[b].bytes, s.places[a].bytes), cmp.Compare(a, b))
	})
	for i, id := range ids {
		p := s.places[id]
		p.at = s.lowestOffset(ids[:i], p)
		s.places[id] = p
		peak = max(peak, p.at+p.bytes)
		if p.kept {
			s.kept = peak
		}
	}
	return peak
}

// lowestOffset returns the lowest offset at which p overlaps no value in laid that is live at the same
// time.
func (s *sizedBlock) lowestOffset(laid []graph.ValueID, p place) (at tensor.Bytes) {
	var beside []place
	for _, id := range laid {
		if o := s.places[id]; o.kept || o.first <= p.last && p.first <= o.last {
			beside = append(beside, o)
		}
	}
	slices.SortFunc(beside, func(a, b place) int { return cmp.Compare(a.at, b.at) })
	for _, o := range beside {
		if o.at >= at+p.bytes {
			break
		}
		at = max(at, o.at+o.bytes)
	}
	return at
}

// GatherPart is one rank's contribution to an all-gather.
type GatherPart struct {
	Rank      int
	At, Bytes tensor.Bytes // in Between, on every rank
}

// Gather returns the parts that the ranks all-gather after a step.
func (s *Sized) Gather(run, step int) (out []GatherPart) {
	b := s.blockOf(run)
	for id := range b.Values {
		p, ok := b.places[graph.ValueID(id)]
		if !ok || !p.gathered || p.first != step {
			continue
		}
		size := tensor.Bytes(b.Values[id].Kind.DType(b.compute).Size())
		for r, at := range p.parts {
			if n := tensor.Bytes(elements(b.shardings[id].localShape(b.shapes[id], r))) * size; n > 0 && !b.shardings[id].isEmptyOn(r) {
				out = append(out, GatherPart{r, p.at + at, n})
			}
		}
	}
	return out
}
