// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// Tail is a model's tail in two parts. Each member computes the first part, up to the last layer
// with weights, for its own tokens. That result is much smaller than the last block's state. The
// leader gathers it and computes the second part, which arranges it as the output.
type Tail struct {
	// Rest is the second part. It has no weights. Its arguments are in the areas Next and Model.
	Rest    *Piece
	rows    *sizedBlock
	weights []graph.Weight // of the undivided tail
}

// errTailNotShared is the reason why the leader must compute a tail alone.
var errTailNotShared = errors.New("the model's tail cannot be divided by tokens")

// sizeTail places the first part of the tail, unless that mixes tokens.
func (s *Sized) sizeTail() {
	p, last := s.Program, len(s.runs)-1
	first, rest := splitAfterWeights(s.tailGraph())
	streams := s.runs[last].block.outputStreams(p.Model.Runs[last].State)
	b, err := traceRows(first, p.Dims, false, streams)
	if err != nil || len(rest.Nodes) == 0 || slices.Contains(b.isExchanged, true) {
		return
	}
	d := b.assignSteps(nil)
	clear(d.stepOf) // it is one piece
	s.tail = b.layOut(d, 1, p.Compute, p.Runs[last].State, storage{shard: s.shard, streams: streams, hasAllOutputs: true})
	if s.shard == nil { // A shard's window has a range for the result.
		s.Sizes[Next] = max(s.Sizes[Next], s.tail.sizes[Next])
	}
}

// Tail divides the tail. It returns an error if the tail mixes tokens before its last layer.
func (s *Sized) Tail() (_ *Tail, err error) {
	if s.tail == nil {
		return nil, errTailNotShared
	}
	p := s.Program
	_, rest := splitAfterWeights(s.tailGraph())
	t := &Tail{Rest: &Piece{}, rows: s.tail, weights: p.Tail.Weights}
	for _, id := range slices.Concat(rest.Inputs, rest.Constants) {
		a := Argument{Name: rest.Values[id].Name, Area: Model, Of: rest.Values[id].Name}
		if at, placed := t.rows.places[id]; placed && at.area == State {
			return nil, errTailNotShared
		} else if placed {
			a = Argument{Name: a.Name, Area: Next, At: at.at}
		}
		t.Rest.Arguments = append(t.Rest.Arguments, a)
	}
	if t.Rest.Segment, err = graph.SpecialiseGraph("tail.rest", rest, p.Dims, p.Compute); err != nil {
		return nil, err
	}
	return t, nil
}

// Piece returns the first part for the tokens of own, or nil if none of them is in the output. It
// has the same weights as the undivided tail.
func (t *Tail) Piece(own Span) (*Piece, error) {
	piece, err := t.rows.piece("tail.rows", Step{}, 0, own)
	if piece != nil && !slices.EqualFunc(piece.Segment.Weights, t.weights, func(a, b graph.Weight) bool { return a.Name == b.Name }) {
		return nil, errTailNotShared
	}
	return piece, err
}

// OutputRanges returns the byte ranges that hold the rows of own in the result of the first part.
func (t *Tail) OutputRanges(own Span) []ByteRange { return t.rows.outputRows(own) }

// tailGraph returns the model's tail, in which the nodes that lead to no weights come last. A tail with several
// streams can then be divided too.
func (s *Sized) tailGraph() *graph.Graph {
	g := s.Program.Model.Tail
	var first, last []graph.Node
	needed := make([]bool, len(g.Values))
	for _, n := range slices.Backward(g.Nodes) {
		if len(n.Weights) == 0 && !slices.ContainsFunc(n.Out, func(id graph.ValueID) bool { return needed[id] }) {
			last = append(last, n)
			continue
		}
		first = append(first, n)
		for _, id := range n.In {
			needed[id] = true
		}
	}
	g.Nodes = slices.Concat(last, first)
	slices.Reverse(g.Nodes)
	return &g
}

// splitAfterWeights splits a graph after its last node with weights. Both parts keep the graph's
// value numbers.
func splitAfterWeights(g *graph.Graph) (first, rest *graph.Graph) {
	n := len(g.Nodes)
	for n > 0 && len(g.Nodes[n-1].Weights) == 0 {
		n--
	}
	first = &graph.Graph{Values: g.Values, Inputs: g.Inputs, Constants: g.Constants, Weights: g.Weights, Nodes: g.Nodes[:n]}
	rest = &graph.Graph{Values: g.Values, Outputs: g.Outputs, Nodes: g.Nodes[n:]}
	known := map[graph.ValueID]bool{}
	for _, node := range rest.Nodes {
		for _, id := range node.In {
			switch {
			case known[id]:
			case slices.Contains(g.Constants, id):
				rest.Constants = append(rest.Constants, id)
			case slices.Contains(g.Inputs, id):
				rest.Inputs = append(rest.Inputs, id)
			default:
				first.Outputs, rest.Inputs = append(first.Outputs, id), append(rest.Inputs, id)
			}
			known[id] = true
		}
		for _, id := range node.Out {
			known[id] = true
		}
	}
	return first, rest
}
