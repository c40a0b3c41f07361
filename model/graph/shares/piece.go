// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Argument is the location of an input, constant or output of a piece.
type Argument struct {
	Name string // its name in the segment
	Area Area
	Of   string       // in the area Model: the name of a constant or travelling value
	At   tensor.Bytes // offset in the area
}

// Piece is one step of a block for a range of tokens.
type Piece struct {
	Segment   *graph.Segment
	Arguments []Argument
}

// pieceBuilder builds the graph of one piece. Its maps translate values of the block into values of the
// piece.
type pieceBuilder struct {
	*sizedBlock
	at       Step
	rows     Span
	group    int
	out      graph.Graph
	args     []Argument
	names    map[string]int
	locals   map[graph.ValueID]graph.ValueID // this member's rows, or the whole of a replicated value
	gathered map[graph.ValueID]graph.ValueID // the rows of all members
	sliced   map[string]graph.ValueID
	err      error // set if the piece needs rows that a sharded member does not store
}

// locate returns the location of some rows of a head group, by their indices.
func (m *pieceBuilder) locate(p place, group int, indices Span) Argument {
	if !p.hasRows(group, indices) {
		m.err = fmt.Errorf("%w: it needs rows %d to %d of another member", errNoShards, indices.First, indices.End)
	}
	return Argument{Area: p.area, At: p.rowOffset(group, indices.First)}
}

// none stands for a value of which this member never has rows.
const none graph.ValueID = -1

func (m *pieceBuilder) addValue(name string, kind graph.Kind, shape tensor.Shape) graph.ValueID {
	if n := m.names[name]; n > 0 {
		m.names[name]++
		name = fmt.Sprintf("%s#%d", name, n)
	}
	m.names[name]++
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

// addNode adds a node with one output, which takes the name and kind of the first input.
func (m *pieceBuilder) addNode(op graph.Op, a graph.Attrs, shape tensor.Shape, in ...graph.ValueID) graph.ValueID {
	like := m.out.Values[in[0]]
	id := m.addValue(like.Name, like.Kind, shape)
	m.out.Nodes = append(m.out.Nodes, graph.Node{Op: op, Attrs: a, In: in, Out: []graph.ValueID{id}})
	return id
}

// reshape returns x in the given shape. It adds a node only if the shape differs.
func (m *pieceBuilder) reshape(x graph.ValueID, shape tensor.Shape) graph.ValueID {
	if m.shape(x).Equal(shape) {
		return x
	}
	return m.addNode(graph.OpReshape, graph.Attrs{}, shape, x)
}

// splitSpans splits x along axis and returns the parts for the spans in want.
func (m *pieceBuilder) splitSpans(x graph.ValueID, axis int, want []Span) []graph.ValueID {
	shape, like := m.shape(x), m.out.Values[x]
	if len(want) == 1 && want[0] == (Span{0, shape[axis]}) {
		return []graph.ValueID{x}
	}
	var parts, out []graph.ValueID
	at := int64(0)
	cut := func(to int64) {
		if to > at {
			part := shape.Clone()
			part[axis] = to - at
			parts = append(parts, m.addValue(like.Name, like.Kind, part))
			at = to
		}
	}
	for _, s := range want {
		cut(s.First)
		if s.Len() == 0 {
			part := shape.Clone()
			part[axis] = 0
			parts = append(parts, m.addValue(like.Name, like.Kind, part))
		}
		cut(s.End)
		out = append(out, parts[len(parts)-1])
	}
	cut(shape[axis])
	m.out.Nodes = append(m.out.Nodes, graph.Node{Op: graph.OpSplit, Attrs: graph.Attrs{Axis: axis}, In: []graph.ValueID{x}, Out: parts})
	return out
}

// concat concatenates parts along axis.
func (m *pieceBuilder) concat(axis int, parts []graph.ValueID) graph.ValueID {
	if len(parts) == 1 {
		return parts[0]
	}
	shape := m.shape(parts[0])
	for _, p := range parts[1:] {
		shape[axis] += m.shape(p)[axis]
	}
	return m.addNode(graph.OpConcat, graph.Attrs{Axis: axis}, shape, parts...)
}

// bind adds an input.
func (m *pieceBuilder) bind(v *value, shape tensor.Shape, a Argument) graph.ValueID {
	id := m.addValue(v.name, v.kind, shape)
	a.Name = m.out.Values[id].Name
	m.out.Inputs, m.args = append(m.out.Inputs, id), append(m.args, a)
	return id
}

// headAxis returns the axis after the token axis, along which heads are grouped.
func (m *pieceBuilder) headAxis(v *value) int {
	g, _ := v.grid(v.rows)
	return g.axis + 1
}

// local returns this member's part of a value. It adds inputs if the piece has not computed the value.
func (m *pieceBuilder) local(id graph.ValueID) graph.ValueID {
	if have, ok := m.locals[id]; ok {
		return have
	}
	v := &m.values[id]
	p, crosses := m.places[id]
	switch {
	case m.producer[id] >= 0 && (!crosses || m.isSkipped(m.producer[id])):
		m.locals[id] = none
	case v.rows == nil && !crosses:
		m.locals[id] = m.bind(v, v.shape, Argument{Area: Model, Of: v.name})
	case v.rows == nil:
		m.locals[id] = m.bind(v, v.shape, m.locate(p, 0, Span{End: p.rows}))
	case len(v.rows.indicesIn(m.rows)) == 0:
		m.locals[id] = m.bind(v, v.localShape(v.rows, m.rows), Argument{Area: p.area, At: p.at})
	default:
		groups := make([]graph.ValueID, p.groups)
		for g := range groups {
			var parts []graph.ValueID
			for _, s := range v.rows.indicesIn(m.rows) {
				parts = append(parts, m.bind(v, tensor.Shape{s.Len(), m.rowElements(v, p)}, m.locate(p, g, s)))
			}
			groups[g] = m.reshape(m.concat(0, parts), m.groupShape(v, v.localShape(v.rows, m.rows), p.groups))
		}
		m.locals[id] = m.concat(m.headAxis(v), groups)
	}
	return m.locals[id]
}

// rowElements returns the number of elements of one row of v as stored in p.
func (m *pieceBuilder) rowElements(v *value, p place) int64 {
	return int64(p.row) / int64(v.kind.DType(m.compute).Size())
}

// groupShape returns shape s of v, reduced to one of n head groups.
func (m *pieceBuilder) groupShape(v *value, s tensor.Shape, n int) tensor.Shape {
	if n > 1 {
		s = s.Clone()
		s[m.headAxis(v)] /= int64(n)
	}
	return s
}

// sliceRows returns this member's rows of a replicated value that has one row for each token in r.
func (m *pieceBuilder) sliceRows(id graph.ValueID, r rows) graph.ValueID {
	key := fmt.Sprint(id, r)
	if have, ok := m.sliced[key]; ok {
		return have
	}
	v, x := &m.values[id], m.local(id)
	g, _ := v.grid(r)
	at := r.indicesOrEmpty(m.rows)
	if g.slabs == 1 && len(at) == 1 {
		m.sliced[key] = m.splitSpans(x, g.axis, []Span{{at[0].First * g.sub, at[0].End * g.sub}})[0]
		return m.sliced[key]
	}
	n := r.count()
	flat := m.reshape(x, tensor.Shape{n, elements(v.shape) / n})
	m.sliced[key] = m.reshape(m.concat(0, m.splitSpans(flat, 0, at)), v.localShape(r, m.rows))
	return m.sliced[key]
}

// allRows returns all members' rows of a value, for the current head group.
func (m *pieceBuilder) allRows(id graph.ValueID) graph.ValueID {
	if have, ok := m.gathered[id]; ok {
		return have
	}
	v := &m.values[id]
	if v.rows == nil {
		return m.local(id)
	}
	shape := m.groupShape(v, v.shape, m.groups)
	if m.isExchanged[id] {
		m.gathered[id] = m.bind(v, shape, m.locate(m.places[id], m.group, Span{End: m.places[id].rows}))
		return m.gathered[id]
	}
	n := &m.Nodes[m.producer[id]]
	x := m.allRows(n.In[0])
	switch n.Op {
	case graph.OpSplit:
		var parts []graph.ValueID
		for _, o := range n.Out {
			part := m.shape(x)
			part[n.Attrs.Axis] = m.values[o].shape[n.Attrs.Axis]
			m.gathered[o] = m.addValue(m.values[o].name, m.values[o].kind, part)
			parts = append(parts, m.gathered[o])
		}
		m.out.Nodes = append(m.out.Nodes, graph.Node{Op: n.Op, Attrs: n.Attrs, In: []graph.ValueID{x}, Out: parts})
	case graph.OpConcat:
		m.gathered[id] = m.addNode(n.Op, n.Attrs, shape, slices.Repeat([]graph.ValueID{x}, len(n.In))...)
	default:
		m.gathered[id] = m.reshape(x, shape)
	}
	return m.gathered[id]
}

// operand returns the value of the piece that a node reads as input k.
func (m *pieceBuilder) operand(n *graph.Node, k int) graph.ValueID {
	id := n.In[k]
	if m.needsExchange(n) && (k == 1 || k == 2) {
		return m.allRows(id)
	}
	if m.values[n.Out[0]].rows == nil || m.values[id].rows != nil {
		return m.local(id)
	}
	if want := m.rowsRead(n, k); want != nil {
		return m.sliceRows(id, want)
	}
	return m.local(id)
}

// copyNode adds a node of the block to the piece, restricted to this member's rows.
func (m *pieceBuilder) copyNode(n *graph.Node) {
	if m.needsExchange(n) && !m.isCoded {
		m.addAttention(n)
		return
	}
	var in, out []graph.ValueID
	for k, id := range n.In {
		if optional := n.Op == graph.OpConcat || n.Op == graph.OpAttention && k == 3; optional && elements(m.values[id].shape) == 0 && elements(m.values[n.Out[0]].shape) > 0 {
			continue
		}
		if x := m.operand(n, k); x != none {
			in = append(in, x)
		}
	}
	if n.Op == graph.OpModulate || n.Op == graph.OpGatedAdd {
		if done := m.modulateFrames(n, in); done != none {
			m.locals[n.Out[0]] = done
			m.export(n.Out[0], done, 0, 1)
			return
		}
	}
	for _, id := range n.Out {
		v := &m.values[id]
		shape := v.shape
		if v.rows != nil {
			shape = v.localShape(v.rows, m.rows)
		}
		if n.Op == graph.OpSplit && v.rows != nil && elements(v.shape) == 0 && elements(m.values[n.In[0]].shape) > 0 { // an empty part must match the others on the other axes
			shape = m.shape(in[0])
			shape[n.Attrs.Axis] = 0
		}
		m.locals[id] = m.addValue(v.name, v.kind, shape)
		out = append(out, m.locals[id])
	}
	var weights []graph.WeightID
	for _, w := range n.Weights {
		weights = append(weights, graph.WeightID(len(m.out.Weights)))
		m.out.Weights = append(m.out.Weights, m.Weights[w])
	}
	op := n.Op
	if op == graph.OpConcat && len(in) == 1 { // this member has no rows of the other inputs
		op = graph.OpReshape
	}
	attrs := n.Attrs
	if op == graph.OpReshape {
		attrs = graph.Attrs{}
	}
	m.out.Nodes = append(m.out.Nodes, graph.Node{Op: op, Attrs: attrs, In: in, Out: out, Weights: weights})
	for _, id := range n.Out {
		m.export(id, m.locals[id], 0, 1)
	}
}

// addAttention adds the attention over all keys for the current head group. It uses this member's queries,
// or all queries if attention is partitioned by heads.
func (m *pieceBuilder) addAttention(n *graph.Node) {
	const heads = 2
	if v := &m.values[n.Out[0]]; v.rows != nil && len(v.rows.indicesIn(m.rows)) == 0 {
		return
	}
	var q graph.ValueID
	if m.byHeads {
		q = m.allRows(n.In[0])
	} else {
		q = m.operand(n, 0)
		size := m.shape(q)[heads] / int64(m.groups)
		q = m.splitSpans(q, heads, []Span{{int64(m.group) * size, int64(m.group+1) * size}})[0]
	}
	in := []graph.ValueID{q, m.allRows(n.In[1]), m.allRows(n.In[2])}
	if len(n.In) > 3 && elements(m.values[n.In[3]].shape) > 0 {
		in = append(in, m.operand(n, 3))
	}
	out := m.addNode(n.Op, n.Attrs, m.shape(q), in...)
	m.export(n.Out[0], out, m.group, m.groups)
}

// modulateFrames adds a modulation or gated add that has one vector per video frame. This member's rows
// may begin and end inside a frame, so partial frames get their own nodes. It returns none if the node
// needs no such handling.
func (m *pieceBuilder) modulateFrames(n *graph.Node, in []graph.ValueID) graph.ValueID {
	v := &m.values[n.Out[0]]
	g, _ := v.grid(v.rows)
	at := v.rows.indicesOrEmpty(m.rows)
	own := m.shape(in[0])
	if v.rows == nil || g.slabs == 1 || own[0] != 1 || v.shape[0] == 1 || len(at) != 1 {
		return none
	}
	type part struct{ first, frames, rows int64 }
	var parts []part
	for r := at[0].First; r < at[0].End; {
		p := part{r / g.slab, 1, min(at[0].End, (r/g.slab+1)*g.slab) - r}
		if p.rows == g.slab {
			p.frames = (at[0].End - r) / g.slab
		}
		parts = append(parts, p)
		r += p.frames * p.rows
	}
	width := own[2]
	var done []graph.ValueID
	before := int64(0)
	for _, p := range parts {
		var args []graph.ValueID
		rows := p.frames * p.rows
		for _, x := range in {
			if len(m.shape(x)) == 2 {
				args = append(args, m.splitSpans(x, 0, []Span{{p.first, p.first + p.frames}})[0])
				continue
			}
			x = m.splitSpans(x, 1, []Span{{before, before + rows}})[0]
			args = append(args, m.reshape(x, tensor.Shape{p.frames, p.rows, width}))
		}
		done = append(done, m.reshape(m.addNode(n.Op, n.Attrs, tensor.Shape{p.frames, p.rows, width}, args...), tensor.Shape{1, rows, width}))
		before += rows
	}
	return m.concat(1, done)
}

// export makes x an output if value id is read outside this piece. x holds this member's rows, for head
// group number group out of groups. With one group it holds all heads.
func (m *pieceBuilder) export(id, x graph.ValueID, group, groups int) {
	if p, crosses := m.places[id]; crosses && x != none {
		m.exportTo(p, &m.values[id], x, group, groups)
	}
}

func (m *pieceBuilder) exportTo(p place, v *value, x graph.ValueID, group, groups int) {
	if p.sliced != nil {
		if at := p.sliced.indicesIn(m.rows); len(at) > 0 {
			for i, part := range m.splitSpans(m.reshape(x, tensor.Shape{p.rows, m.rowElements(v, p)}), 0, at) {
				m.output(part, m.locate(p, 0, at[i]))
			}
		}
		return
	}
	if v.rows == nil {
		m.output(x, Argument{Area: p.area, Of: p.of, At: p.at})
		return
	}
	at := v.rows.indicesIn(m.rows)
	if len(at) == 0 {
		return
	}
	parts := []graph.ValueID{x}
	if p.groups > groups {
		axis, each := m.headAxis(v), []Span{}
		size := m.shape(x)[axis] / int64(p.groups)
		for g := range int64(p.groups) {
			each = append(each, Span{g * size, (g + 1) * size})
		}
		parts = m.splitSpans(x, axis, each)
	}
	for g, part := range parts {
		own, before := []graph.ValueID{part}, int64(0)
		if len(at) > 1 {
			var each []Span
			for _, s := range at {
				each = append(each, Span{before, before + s.Len()})
				before += s.Len()
			}
			own = m.splitSpans(m.reshape(part, tensor.Shape{before, m.rowElements(v, p)}), 0, each)
		}
		for i, s := range at {
			m.output(own[i], m.locate(p, group+g, s))
		}
	}
}

func (m *pieceBuilder) output(x graph.ValueID, a Argument) {
	if slices.Contains(m.out.Outputs, x) || slices.Contains(m.out.Inputs, x) {
		x = m.addNode(graph.OpReshape, graph.Attrs{}, m.shape(x), x)
	}
	a.Name = m.out.Values[x].Name
	m.out.Outputs, m.args = append(m.out.Outputs, x), append(m.args, a)
}

func (s *sizedBlock) isSkipped(node int) bool { return s.skip != nil && s.skip[node] }

// piece builds one step of the block for the tokens of own. It returns nil if the step has no work.
func (s *sizedBlock) piece(name string, at Step, group int, own Span) (*Piece, error) {
	m := &pieceBuilder{
		sizedBlock: s, at: at, rows: own, group: group, names: map[string]int{},
		locals: map[graph.ValueID]graph.ValueID{}, gathered: map[graph.ValueID]graph.ValueID{}, sliced: map[string]graph.ValueID{},
	}
	for i, isComputed := range s.nodesOf(s.schedule, at) {
		if isComputed && !s.isSkipped(i) {
			m.copyNode(&s.Nodes[i])
		}
	}
	if steps := s.schedule.steps(); len(s.finalPlaces) > 0 && at == steps[len(steps)-1] {
		for _, id := range s.Outputs {
			if p, late := s.finalPlaces[id]; late && !s.isSkipped(s.producer[id]) {
				m.exportTo(p, &s.values[id], m.local(id), 0, 1)
			}
		}
	}
	if m.err != nil {
		return nil, fmt.Errorf("%s: %w", name, m.err)
	}
	if len(m.out.Outputs) == 0 {
		return nil, nil //nolint:nilnil // a member without rows has nothing to do
	}
	seg, err := graph.SpecialiseGraph(name, &m.out, nil, s.compute)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return &Piece{Segment: seg, Arguments: m.args}, nil
}
