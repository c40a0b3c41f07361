// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// RecordedArch is the Arch of a model that was derived from recorded graphs. Such a model has no
// dimensions, and each of its runs has one block. Each of its graphs is one OpRecorded between
// opaque F32 vectors. It is never stored or sent, and Validate rejects it.
const RecordedArch = "recorded"

// OpRecorded executes a piece of a recorded graph, as Node.Recorded describes. It is in no op set.
const OpRecorded Op = "recorded"

// Recorded describes a piece of a recorded graph.
type Recorded struct {
	Weights []RecordedWeight // in the order of the segment's weights
	// Piece is the JSON of the operations. It is nil in the segments of a block table, which are
	// compiled only to pack their weights.
	Piece []byte
	// Prepare lists the weights that are overwritten after the block has been packed.
	Prepare    []Preparation
	Arena      tensor.Bytes // peak of the intermediate values, with an allowance for kernels
	Cost       Cost
	Operations int // calls into PyTorch, views included
	// Boundary is the part of the segment's output that is used. A block table's output is larger.
	Boundary tensor.Bytes
}

// RecordedWeight describes how a piece reads a weight.
type RecordedWeight struct {
	DType tensor.DType // F32, BF16, F16, or the dtype in which the weight is stored
	// Linear is set if the weight is quantised and is read only as the matrix of linear layers, so
	// that it may be packed in its stored format.
	Linear bool
	Rows   int64 // the number of rows that these layers multiply in one forward
	// Kernel and Int8 say how a Linear weight is multiplied, as the same fields of a Step do.
	Kernel string
	Int8   int
}

// Preparation replaces a packed weight by a function of the block's weights, such as a LoRA merge.
type Preparation struct {
	Weight int    // index in Segment.Weights
	Piece  []byte // JSON, with no inputs and one output
}

// IsRecorded reports whether the model was derived from recorded graphs.
func (m *Model) IsRecorded() bool {
	return m.Arch == RecordedArch && len(m.Head.Nodes) == 1 && m.Head.Nodes[0].Recorded != nil
}

// Recorded returns the piece that the segment executes, or nil for a hand-written graph.
func (s *Segment) Recorded() *Recorded {
	if len(s.Steps) != 1 {
		return nil
	}
	return s.Steps[0].Recorded
}

// WeightDType returns the dtype into which weight i is packed, unless a kernel takes its codes.
func (s *Segment) WeightDType(i int) tensor.DType {
	if r := s.Recorded(); r != nil {
		return r.Weights[i].DType
	}
	return s.Compute
}

func specialiseRecorded(m *Model, compute tensor.DType) (*Program, error) {
	p := &Program{Model: m, Dims: Dims{}, Compute: compute, Runs: make([]ProgramRun, len(m.Runs))}
	err := p.bindInterface()
	if err != nil {
		return nil, err
	}
	if p.Head, err = recordedSegment("head", &m.Head, compute); err != nil {
		return nil, err
	}
	for i := range m.Runs {
		from, to := &m.Runs[i], &p.Runs[i]
		to.Name, to.Count = from.Name, 1
		if to.State, err = tensorsOf(from.State, p.Dims, compute); err != nil {
			return nil, err
		}
		if to.Block, err = recordedSegment(from.Name, &from.Block, compute); err != nil {
			return nil, err
		}
	}
	if p.Tail, err = recordedSegment("tail", &m.Tail, compute); err != nil {
		return nil, err
	}
	return p, nil
}

func recordedSegment(name string, g *Graph, compute tensor.DType) (*Segment, error) {
	if len(g.Nodes) != 1 || g.Nodes[0].Recorded == nil {
		return nil, fmt.Errorf("%s of a recorded model is not a recorded piece", name)
	}
	values, err := tensorsOf(g.Values, Dims{}, compute)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	for i, id := range g.Inputs {
		values[id].Place.Space, values[id].Place.Index = SpaceInput, i
	}
	for i, id := range g.Outputs {
		values[id].Place.Space, values[id].Place.Index = SpaceOutput, i
	}
	r := g.Nodes[0].Recorded
	return &Segment{
		Name: name, Compute: compute, Values: values, Inputs: g.Inputs, Outputs: g.Outputs, Weights: g.Weights,
		Steps: []Step{{Node: g.Nodes[0]}}, Arena: Aligned(r.Arena), Cost: r.Cost, graph: g,
	}, nil
}
