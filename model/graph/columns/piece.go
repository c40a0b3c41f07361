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

// Area is memory of a rank in which values lie.
type Area uint8

// The areas.
const (
	Model   Area = iota // state, constants and travelling values, by name
	Next                // the state that the block makes, by number
	Between             // what passes between steps
)

// Argument is where an input, constant or output of a piece lies.
type Argument struct {
	Name  string // by which the segment has it
	Area  Area
	Of    string       // in Model
	State int          // in Next
	At    tensor.Bytes // in Between
}

// Piece is what a rank does in a step of a block.
type Piece struct {
	Segment   *graph.Segment
	Arguments []Argument
}

// maker makes one.
type maker struct {
	*sized
	rank  int
	at    int // the step
	out   graph.Graph
	args  []Argument
	names map[string]int
	have  map[graph.ValueID]graph.ValueID // what this rank has of a value
	all   map[graph.ValueID]graph.ValueID // all of it
	cuts  map[string]graph.ValueID
}

// none is a value of which this rank has no columns.
const none graph.ValueID = -1

// Piece makes what a rank does in a step of a run's blocks. It is nil where that is
// nothing.
func (s *Sized) Piece(run, step, rank int) (*Piece, error) {
	b := s.of(run)
	m := &maker{
		sized: b, rank: rank, at: step, names: map[string]int{},
		have: map[graph.ValueID]graph.ValueID{}, all: map[graph.ValueID]graph.ValueID{}, cuts: map[string]graph.ValueID{},
	}
	for i := range b.Nodes {
		if b.step[i] == step {
			m.run(&b.Nodes[i])
		}
	}
	if step == b.steps-1 {
		for k, id := range b.Outputs {
			if at, made := b.given[id]; !made || at != k {
				m.output(m.whole(id), Argument{Area: Next, State: k})
			}
		}
	}
	if len(m.out.Outputs) == 0 {
		return nil, nil //nolint:nilnil // there is nothing to do
	}
	name := fmt.Sprintf("%s, step %d", b.name, step)
	seg, err := graph.Alone(name, &m.out, nil, b.compute)
	if err != nil {
		return nil, fmt.Errorf("%s of rank %d: %w", name, rank, err)
	}
	return &Piece{Segment: seg, Arguments: m.args}, nil
}

func (m *maker) add(name string, kind graph.Kind, shape tensor.Shape) graph.ValueID {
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

func (m *maker) shape(id graph.ValueID) tensor.Shape {
	var s tensor.Shape
	for _, e := range m.out.Values[id].Shape {
		s = append(s, e.Value)
	}
	return s
}

func (m *maker) bind(id graph.ValueID, shape tensor.Shape, a Argument) graph.ValueID {
	v := &m.Values[id]
	in := m.add(v.Name, v.Kind, shape)
	a.Name = m.out.Values[in].Name
	m.args = append(m.args, a)
	if slices.Contains(m.Constants, id) {
		m.out.Constants = append(m.out.Constants, in)
	} else {
		m.out.Inputs = append(m.out.Inputs, in)
	}
	return in
}

func (m *maker) output(x graph.ValueID, a Argument) {
	if slices.Contains(slices.Concat(m.out.Outputs, m.out.Inputs, m.out.Constants), x) {
		like := m.out.Values[x]
		same := m.add(like.Name, like.Kind, m.shape(x))
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpReshape, In: []graph.ValueID{x}, Out: []graph.ValueID{same}})
		x = same
	}
	a.Name = m.out.Values[x].Name
	m.out.Outputs, m.args = append(m.out.Outputs, x), append(m.args, a)
}

// own is what this rank has of a value.
func (m *maker) own(id graph.ValueID) graph.ValueID {
	if x, ok := m.have[id]; ok {
		return x
	}
	shape := m.forms[id].own(m.shapes[id], m.rank)
	k, given := m.given[id]
	switch {
	case m.forms[id].none(m.rank):
		m.have[id] = none
	case m.made[id] < 0:
		m.have[id] = m.bind(id, shape, Argument{Area: Model, Of: m.Values[id].Name})
	case given:
		m.have[id] = m.bind(id, shape, Argument{Area: Next, State: k})
	default:
		p := m.places[id]
		m.have[id] = m.bind(id, shape, Argument{Area: Between, At: p.at + p.parts[m.rank]})
	}
	return m.have[id]
}

// whole is all of a value, joined from what ranks made.
func (m *maker) whole(id graph.ValueID) graph.ValueID {
	f := m.forms[id]
	if !f.gathered() {
		return m.own(id)
	}
	if x, ok := m.all[id]; ok {
		return x
	}
	if f.axis == summed {
		m.all[id] = m.sum(id, f)
		return m.all[id]
	}
	type stretch struct {
		first int64
		of    graph.ValueID
	}
	var parts []stretch
	for r, spans := range f.of {
		if len(spans) == 0 {
			continue
		}
		p := m.places[id]
		x := m.bind(id, f.own(m.shapes[id], r), Argument{Area: Between, At: p.at + p.parts[r]})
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
		x = m.add(m.Values[id].Name, m.Values[id].Kind, m.shapes[id])
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: f.axis}, In: in, Out: []graph.ValueID{x}})
	}
	m.all[id] = x
	return x
}

// sum adds what ranks made, in their order.
func (m *maker) sum(id graph.ValueID, f form) graph.ValueID {
	x := none
	for r := range f.of {
		if f.none(r) {
			continue
		}
		p := m.places[id]
		part := m.bind(id, m.shapes[id], Argument{Area: Between, At: p.at + p.parts[r]})
		if x == none {
			x = part
			continue
		}
		both := m.add(m.Values[id].Name, m.Values[id].Kind, m.shapes[id])
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpAdd, In: []graph.ValueID{x, part}, Out: []graph.ValueID{both}})
		x = both
	}
	return x
}

// split cuts x along axis.
func (m *maker) split(x graph.ValueID, axis int, sizes []int64) (out []graph.ValueID) {
	if len(sizes) == 1 {
		return []graph.ValueID{x}
	}
	like := m.out.Values[x]
	for _, n := range sizes {
		s := m.shape(x)
		s[axis] = n
		out = append(out, m.add(like.Name, like.Kind, s))
	}
	m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpSplit, Attrs: graph.Attrs{Axis: axis}, In: []graph.ValueID{x}, Out: out})
	return out
}

// cut is this rank's part of a whole value.
func (m *maker) cut(id graph.ValueID, f form) graph.ValueID {
	spans := f.of[m.rank]
	key := fmt.Sprint(id, f.axis, spans)
	if x, ok := m.cuts[key]; ok {
		return x
	}
	x := m.whole(id)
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
		x = m.add(m.Values[id].Name, m.Values[id].Kind, f.own(m.shapes[id], m.rank))
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpConcat, Attrs: graph.Attrs{Axis: f.axis}, In: own, Out: []graph.ValueID{x}})
	}
	m.cuts[key] = x
	return x
}

// run adds a node for this rank's columns.
func (m *maker) run(n *graph.Node) {
	f := m.forms[n.Out[0]]
	var out []graph.ValueID
	for _, id := range n.Out {
		if m.forms[id].none(m.rank) {
			m.have[id] = none
			continue
		}
		shape := m.forms[id].own(m.shapes[id], m.rank)
		m.have[id] = m.add(m.Values[id].Name, m.Values[id].Kind, shape)
		out = append(out, m.have[id])
	}
	if len(out) == 0 {
		return
	}
	var in []graph.ValueID
	for k, id := range n.In {
		switch want := m.wants(n, k); {
		case !want.parted():
			in = append(in, m.whole(id))
		case m.forms[id].equal(want):
			in = append(in, m.own(id))
		default:
			in = append(in, m.cut(id, want))
		}
	}
	made := graph.Node{Op: n.Op, Attrs: n.Attrs, In: in, Out: out}
	switch {
	case n.Op == graph.OpSplit && len(out) == 1:
		made.Op, made.Attrs = graph.OpReshape, graph.Attrs{}
	case f.axis == summed:
		made.Weights = []graph.WeightID{m.columns(n.Weights[0], f.of[m.rank])}
		if len(n.Weights) > 1 && m.rank == first(f) {
			made.Weights = append(made.Weights, m.weight(n.Weights[1], nil))
		}
	case n.Op == graph.OpLinear && f.parted():
		for _, w := range n.Weights {
			made.Weights = append(made.Weights, m.weight(w, f.of[m.rank]))
		}
	case n.Op == graph.OpLowRankAdd && f.axis == len(m.shapes[n.Out[0]])-1:
		m.lowRankAdd(n, &made, f.of[m.rank])
	default:
		for _, w := range n.Weights {
			made.Weights = append(made.Weights, m.weight(w, nil))
		}
	}
	m.out.Nodes = append(m.out.Nodes, made)
	for _, id := range n.Out {
		m.export(id)
	}
}

// export makes a value an output where others than this step read it.
func (m *maker) export(id graph.ValueID) {
	x := m.have[id]
	if x == none {
		return
	}
	if k, ok := m.given[id]; ok {
		m.output(x, Argument{Area: Next, State: k})
	} else if p, ok := m.places[id]; ok {
		m.output(x, Argument{Area: Between, At: p.at + p.parts[m.rank]})
	}
}

// first is the first rank that has something.
func first(f form) int {
	return slices.IndexFunc(f.of, func(s []Span) bool { return len(s) > 0 })
}

// columns adds those of a weight.
func (m *maker) columns(id graph.WeightID, of []Span) graph.WeightID {
	w := m.Weights[id]
	w.Name, w.Shape = nameOf(w.Name, ":", of), w.Shape.Clone()
	w.Shape[1] = length(of)
	m.out.Weights = append(m.out.Weights, w)
	return graph.WeightID(len(m.out.Weights) - 1)
}

// weight adds rows of a weight; none for all of them.
func (m *maker) weight(id graph.WeightID, rows []Span) graph.WeightID {
	w := m.Weights[id]
	if rows != nil && length(rows) < w.Shape[0] {
		w.Name, w.Shape = nameOf(w.Name, "", rows), w.Shape.Clone()
		w.Shape[0] = length(rows)
	}
	if at := slices.IndexFunc(m.out.Weights, func(o graph.Weight) bool { return o.Name == w.Name }); at >= 0 {
		return graph.WeightID(at)
	}
	m.out.Weights = append(m.out.Weights, w)
	return graph.WeightID(len(m.out.Weights) - 1)
}

// lowRankAdd changes those of the rank's columns that the whole node changes.
func (m *maker) lowRankAdd(n, made *graph.Node, columns []Span) {
	changed := Span{n.Attrs.First, n.Attrs.First + m.Weights[n.Weights[0]].Shape[0]}
	rows := part(columns, changed)
	if len(rows) == 0 {
		made.Op, made.Attrs, made.In = graph.OpReshape, graph.Attrs{}, made.In[:1]
		return
	}
	made.Attrs.First = length(part(columns, Span{0, changed.First}))
	made.Weights = []graph.WeightID{m.weight(n.Weights[0], rows)}
}
