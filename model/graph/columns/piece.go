// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package columns

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Area identifies one of a rank's buffers.
type Area uint8

// The areas.
const (
	Model   Area = iota // state, constants and travelling values, by name
	Next                // the block's output state, by index
	Between             // values that pass between steps
)

// Argument is the location of an input, constant or output of a piece.
type Argument struct {
	Name  string // its name in the segment
	Area  Area
	Of    string       // the name in the area Model
	State int          // the index in the area Next
	At    tensor.Bytes // the offset in the area Between
}

// Piece is one rank's work in one step of a block.
type Piece struct {
	Segment   *graph.Segment
	Arguments []Argument
}

// pieceBuilder builds the graph of one piece. Its maps translate values of the block into values of the
// piece.
type pieceBuilder struct {
	*sizedBlock
	rank     int
	at       int // the step
	out      graph.Graph
	args     []Argument
	names    map[string]int
	locals   map[graph.ValueID]graph.ValueID // this rank's shard
	gathered map[graph.ValueID]graph.ValueID // the whole value
	sliced   map[string]graph.ValueID
}

// none stands for a value of which this rank has no columns.
const none graph.ValueID = -1

// Piece builds a rank's work in one step of a run's blocks. It returns nil if the rank has none.
func (s *Sized) Piece(run, step, rank int) (*Piece, error) {
	b := s.blockOf(run)
	m := &pieceBuilder{
		sizedBlock: b, rank: rank, at: step, names: map[string]int{},
		locals: map[graph.ValueID]graph.ValueID{}, gathered: map[graph.ValueID]graph.ValueID{}, sliced: map[string]graph.ValueID{},
	}
	for i := range b.Nodes {
		if b.step[i] == step {
			m.copyNode(&b.Nodes[i])
		}
	}
	if step == b.steps-1 {
		for k, id := range b.Outputs {
			if at, made := b.outputIndex[id]; !made || at != k {
				m.output(m.gather(id), Argument{Area: Next, State: k})
			}
		}
	}
	if len(m.out.Outputs) == 0 {
		return nil, nil //nolint:nilnil // there is nothing to do
	}
	name := fmt.Sprintf("%s, step %d", b.name, step)
	seg, err := graph.SpecialiseGraph(name, &m.out, nil, b.compute)
	if err != nil {
		return nil, fmt.Errorf("%s of rank %d: %w", name, rank, err)
	}
	return &Piece{Segment: seg, Arguments: m.args}, nil
}

func (m *pieceBuilder) addValue(name string, kind graph.Kind, shape tensor.Shape) graph.ValueID {
	n := m.names[name]
	m.names[name]++
	if n > 0 {
		name = fmt.Sprintf("%s#%d", name, n)
	}
	v := graph.Value{Name: name, Kind: kind}
	for _, n := range shape {
		v.Shape = append(v.Shape, graph.Int(n))
	}
	m.out.Values = append(m.out.Values, v)
	return graph.ValueID(len(m.out.Values) - 1)
}

func (m *pieceBuilder) shape(id graph.ValueID) tensor.Shape {
	var s tensor.Shape
	for _, e := range m.out.Values[id].Shape {
		s = append(s, e.Value)
	}
	return s
}

func (m *pieceBuilder) bind(id graph.ValueID, shape tensor.Shape, a Argument) graph.ValueID {
	v := &m.Values[id]
	in := m.addValue(v.Name, v.Kind, shape)
	a.Name = m.out.Values[in].Name
	m.args = append(m.args, a)
	if slices.Contains(m.Constants, id) {
		m.out.Constants = append(m.out.Constants, in)
	} else {
		m.out.Inputs = append(m.out.Inputs, in)
	}
	return in
}

func (m *pieceBuilder) output(x graph.ValueID, a Argument) {
	if slices.Contains(slices.Concat(m.out.Outputs, m.out.Inputs, m.out.Constants), x) {
		like := m.out.Values[x]
		same := m.addValue(like.Name, like.Kind, m.shape(x))
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpReshape, In: []graph.ValueID{x}, Out: []graph.ValueID{same}})
		x = same
	}
	a.Name = m.out.Values[x].Name
	m.out.Outputs, m.args = append(m.out.Outputs, x), append(m.args, a)
}

// local returns this rank's shard of a value. It adds an input if the piece has not computed the value.
func (m *pieceBuilder) local(id graph.ValueID) graph.ValueID {
	if x, ok := m.locals[id]; ok {
		return x
	}
	shape := m.shardings[id].localShape(m.shapes[id], m.rank)
	k, given := m.outputIndex[id]
	switch {
	case m.shardings[id].isEmptyOn(m.rank):
		m.locals[id] = none
	case m.producer[id] < 0:
		m.locals[id] = m.bind(id, shape, Argument{Area: Model, Of: m.Values[id].Name})
	case given:
		m.locals[id] = m.bind(id, shape, Argument{Area: Next, State: k})
	default:
		p := m.places[id]
		m.locals[id] = m.bind(id, shape, Argument{Area: Between, At: p.at + p.parts[m.rank]})
	}
	return m.locals[id]
}

// gather returns the whole of a value, assembled from the parts of all ranks.
func (m *pieceBuilder) gather(id graph.ValueID) graph.ValueID {
	f := m.shardings[id]
	if !f.needsGather() {
		return m.local(id)
	}
	if x, ok := m.gathered[id]; ok {
		return x
	}
	if f.axis == partialSums {
		m.gathered[id] = m.sumParts(id, f)
		return m.gathered[id]
	}
	type stretch struct {
		first int64
		of    graph.ValueID
	}
	var parts []stretch
	for r, spans := range f.spans {
		if len(spans) == 0 {
			continue
		}
		p := m.places[id]
		x := m.bind(id, f.localShape(m.shapes[id], r), Argument{Area: Between, At: p.at + p.parts[r]})
		var sizes []int64
		for _, s := range spans {
			sizes = append(sizes, s.Len())
		}
		for i, y := range m.split(x, f.axis, sizes) {
			parts = append(parts, stretch{spans[i].First, y})
		}
	}
	slices.SortFunc(parts, func(a, b stretch) int { return cmp.Compare(a.first, b.first) })
	x := parts[0].of
	if len(parts) > 1 {
		in := make([]graph.ValueID, len(parts))
		for i := range parts {
			in[i] = parts[i].of
		}
		x = m.addValue(m.Values[id].Name, m.Values[id].Kind, m.shapes[id])
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: f.axis}, In: in, Out: []graph.ValueID{x}})
	}
	m.gathered[id] = x
	return x
}

// sumParts adds the ranks' partial sums in rank order.
func (m *pieceBuilder) sumParts(id graph.ValueID, f sharding) graph.ValueID {
	x := none
	for r := range f.spans {
		if f.isEmptyOn(r) {
			continue
		}
		p := m.places[id]
		part := m.bind(id, m.shapes[id], Argument{Area: Between, At: p.at + p.parts[r]})
		if x == none {
			x = part
			continue
		}
		both := m.addValue(m.Values[id].Name, m.Values[id].Kind, m.shapes[id])
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpAdd, In: []graph.ValueID{x, part}, Out: []graph.ValueID{both}})
		x = both
	}
	return x
}

// split splits x along axis into parts of the given sizes.
func (m *pieceBuilder) split(x graph.ValueID, axis int, sizes []int64) (out []graph.ValueID) {
	if len(sizes) == 1 {
		return []graph.ValueID{x}
	}
	like := m.out.Values[x]
	for _, n := range sizes {
		s := m.shape(x)
		s[axis] = n
		out = append(out, m.addValue(like.Name, like.Kind, s))
	}
	m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpSplit, Attrs: graph.Attrs{Axis: axis}, In: []graph.ValueID{x}, Out: out})
	return out
}

// shard returns this rank's part of a value under sharding f, by slicing the whole value.
func (m *pieceBuilder) shard(id graph.ValueID, f sharding) graph.ValueID {
	spans := f.spans[m.rank]
	key := fmt.Sprint(id, f.axis, spans)
	if x, ok := m.sliced[key]; ok {
		return x
	}
	x := m.gather(id)
	var sizes []int64
	var wanted []int
	at := int64(0)
	for _, s := range spans {
		if s.First > at {
			sizes = append(sizes, s.First-at)
		}
		wanted = append(wanted, len(sizes))
		sizes, at = append(sizes, s.Len()), s.End
	}
	if rest := m.shapes[id][f.axis] - at; rest > 0 {
		sizes = append(sizes, rest)
	}
	parts := m.split(x, f.axis, sizes)
	var own []graph.ValueID
	for _, i := range wanted {
		own = append(own, parts[i])
	}
	x = own[0]
	if len(own) > 1 {
		x = m.addValue(m.Values[id].Name, m.Values[id].Kind, f.localShape(m.shapes[id], m.rank))
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: f.axis}, In: own, Out: []graph.ValueID{x}})
	}
	m.sliced[key] = x
	return x
}

// copyNode adds a node of the block to the piece, restricted to this rank's columns.
func (m *pieceBuilder) copyNode(n *graph.Node) {
	f := m.shardings[n.Out[0]]
	var out []graph.ValueID
	for _, id := range n.Out {
		if m.shardings[id].isEmptyOn(m.rank) {
			m.locals[id] = none
			continue
		}
		shape := m.shardings[id].localShape(m.shapes[id], m.rank)
		m.locals[id] = m.addValue(m.Values[id].Name, m.Values[id].Kind, shape)
		out = append(out, m.locals[id])
	}
	if len(out) == 0 {
		return
	}
	var in []graph.ValueID
	for k, id := range n.In {
		switch want := m.requiredSharding(n, k); {
		case !want.isSharded():
			in = append(in, m.gather(id))
		case m.shardings[id].equal(want):
			in = append(in, m.local(id))
		default:
			in = append(in, m.shard(id, want))
		}
	}
	made := graph.Node{Op: n.Op, Attrs: n.Attrs, In: in, Out: out}
	switch {
	case n.Op == graph.OpSplit && len(out) == 1:
		made.Op, made.Attrs = graph.OpReshape, graph.Attrs{}
	case f.axis == partialSums:
		made.Weights = []graph.WeightID{m.addWeightColumns(n.Weights[0], f.spans[m.rank])}
		if len(n.Weights) > 1 && m.rank == firstRank(f) {
			made.Weights = append(made.Weights, m.addWeightRows(n.Weights[1], nil))
		}
	case n.Op == graph.OpLinear && f.isSharded():
		for _, w := range n.Weights {
			made.Weights = append(made.Weights, m.addWeightRows(w, f.spans[m.rank]))
		}
	case n.Op == graph.OpLowRankAdd && f.axis == len(m.shapes[n.Out[0]])-1:
		m.lowRankAdd(n, &made, f.spans[m.rank])
	default:
		for _, w := range n.Weights {
			made.Weights = append(made.Weights, m.addWeightRows(w, nil))
		}
	}
	m.out.Nodes = append(m.out.Nodes, made)
	for _, id := range n.Out {
		m.export(id)
	}
}

// export makes a value an output if it is read after this step.
func (m *pieceBuilder) export(id graph.ValueID) {
	x := m.locals[id]
	if x == none {
		return
	}
	if k, ok := m.outputIndex[id]; ok {
		m.output(x, Argument{Area: Next, State: k})
	} else if p, ok := m.places[id]; ok {
		m.output(x, Argument{Area: Between, At: p.at + p.parts[m.rank]})
	}
}

// firstRank returns the first rank that holds part of the value.
func firstRank(f sharding) int {
	return slices.IndexFunc(f.spans, func(s []Span) bool { return len(s) > 0 })
}

// addWeightColumns adds some columns of a weight to the piece.
func (m *pieceBuilder) addWeightColumns(id graph.WeightID, of []Span) graph.WeightID {
	w := m.Weights[id]
	w.Name, w.Shape = shardName(w.Name, ":", of), w.Shape.Clone()
	w.Shape[1] = length(of)
	m.out.Weights = append(m.out.Weights, w)
	return graph.WeightID(len(m.out.Weights) - 1)
}

// addWeightRows adds some rows of a weight to the piece, or the whole weight if rows is nil.
func (m *pieceBuilder) addWeightRows(id graph.WeightID, rows []Span) graph.WeightID {
	w := m.Weights[id]
	if rows != nil && length(rows) < w.Shape[0] {
		w.Name, w.Shape = shardName(w.Name, "", rows), w.Shape.Clone()
		w.Shape[0] = length(rows)
	}
	if at := slices.IndexFunc(m.out.Weights, func(o graph.Weight) bool { return o.Name == w.Name }); at >= 0 {
		return graph.WeightID(at)
	}
	m.out.Weights = append(m.out.Weights, w)
	return graph.WeightID(len(m.out.Weights) - 1)
}

// lowRankAdd restricts made, a copy of the low-rank update n, to the updated columns that this rank holds.
func (m *pieceBuilder) lowRankAdd(n, made *graph.Node, columns []Span) {
	changed := Span{n.Attrs.First, n.Attrs.First + m.Weights[n.Weights[0]].Shape[0]}
	rows := clipSpans(columns, changed)
	if len(rows) == 0 {
		made.Op, made.Attrs, made.In = graph.OpReshape, graph.Attrs{}, made.In[:1]
		return
	}
	made.Attrs.First = length(clipSpans(columns, Span{0, changed.First}))
	made.Weights = []graph.WeightID{m.addWeightRows(n.Weights[0], rows)}
}
