// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import (
	"fmt"

	"github.com/distorch/distorch/model/arch/layers"
	"github.com/distorch/distorch/model/graph"
)

// The state header has one element per byte. It ends with three little-endian numbers of frames: the chunk's
// position, the committed frames and the cached frames (see model/causal).
const (
	numberBytes = 4
	maxByte     = 255
	digitRows   = 2*maxByte + 1 // possible differences of two bytes
)

// rotation holds the cosines and sines [n, headSize/2] of a rotary embedding.
type rotation struct{ cos, sin layers.Val }

// offsets declares the travelling value with two rotations along the time axis: by the chunk's first frame,
// and by the number of evicted frames.
func (p parts) offsets() graph.Value {
	return layers.ModelInput("rope.offsets", graph.Int(1), graph.Int(2*p.headSize()))
}

// digitTable returns a rotary table for the frames d·256^i, for each byte i of a number and d from -255 to 255.
func (p parts) digitTable(table graph.Constant) graph.Constant {
	table.Name += ".digits"
	table.Shape, table.Positions = layers.Shape(graph.Int(numberBytes*digitRows), graph.Int(p.headSize()/2)), nil
	for i := range numberBytes {
		step := int64(1) << (8 * i)
		table.Positions = append(table.Positions, graph.Positions{
			Grid: layers.Shape(graph.Int(digitRows)), Axes: []int{0, -1, -1}, Step: step,
			Minus: layers.Shape(graph.Int(maxByte*step), graph.Int(0), graph.Int(0)),
		})
	}
	return table
}

// addOffsets adds the state header to a model, and lets the head compute the offsets from it.
//
// An angle in float32 loses precision as the video grows. The head therefore looks up one rotation for each
// byte of a frame number, in tables that are computed in float64, and composes the four. The error is the same
// at every frame, and an offset of 0 is exactly the identity.
func (p parts) addOffsets(m *graph.Model) {
	header := layers.AddHeader(m)
	b := &layers.Builder{Graph: m.Head}
	one, two, bytes, size := graph.Int(1), graph.Int(2), graph.Int(numberBytes), graph.Int(p.headSize())
	cosTable, sinTable := p.digitTable(p.cos), p.digitTable(p.sin)
	zeroRows := graph.Constant{Name: "rope.zero_rows", Recipe: graph.Numbers, Shape: layers.Shape(bytes), Positions: []graph.Positions{
		{Grid: layers.Shape(bytes), Axes: []int{0}, Step: digitRows, Start: layers.Shape(graph.Int(maxByte))},
	}}

	fields := b.Split(header, 0, []string{"state.ids", "state.frame", "state.committed", "state.cached"}, graph.Int(graph.HeaderLength-3*numberBytes), bytes, bytes, bytes)
	start := b.Like(graph.OpAdd, graph.Attrs{}, "rows.start", fields[1], b.Constant(zeroRows))
	evicted := b.Like(graph.OpAdd, graph.Attrs{}, "rows.evicted", start, b.Like(graph.OpScale, graph.Attrs{Factor: -1}, "state.cached.negated", fields[3]))
	rows := b.Concat("rows", 0, graph.Int(2*numberBytes), start, evicted)
	lookUp := func(table graph.Constant) []layers.Val {
		found := b.Node(graph.OpTake, graph.Attrs{}, table.Name+".found", graph.F32, layers.Shape(graph.Int(2*numberBytes), table.Shape[1]), rows, b.Constant(table))
		found = b.Reshape(table.Name+".numbers", layers.Shape(two, graph.Int(numberBytes*p.headSize()/2)), found)
		return b.Chunks(table.Name, p.headSize()/2, found, "0", "1", "2", "3")
	}
	cos, sin := lookUp(cosTable), lookUp(sinTable)
	product := b.Reshape("offsets.0", layers.Shape(one, two, one, size), b.Concat("offsets.lowest", 1, size, cos[0], sin[0]))
	for i := 1; i < numberBytes; i++ {
		product = b.Like(graph.OpRoPE, graph.Attrs{Halves: true}, fmt.Sprintf("offsets.%d", i), product, cos[i], sin[i])
	}
	offsets := p.offsets()
	b.Output(b.Reshape(offsets.Name, offsets.Shape, product))
	m.Head, m.Travel, m.Constants = b.Graph, append(m.Travel, offsets), append(m.Constants, cosTable, sinTable, zeroRows)
}

// readOffsets returns the two rotations of the travelling value, each with one row.
func (p parts) readOffsets(b *layers.Builder) (start, evicted rotation) {
	v := b.Chunks("offset", p.headSize()/2, b.Input(p.offsets()), "start.cos", "start.sin", "evicted.cos", "evicted.sin")
	return rotation{v[0], v[1]}, rotation{v[2], v[3]}
}

// shiftTable adds an offset to all positions of a rotary table. Each block does this itself, because a
// travelling table would add a sixth to a boundary of WAN 1.3B.
func (p parts) shiftTable(b *layers.Builder, table, offset rotation) rotation {
	pairs := b.Concat("rope.pairs", 1, graph.Int(p.headSize()), table.cos, table.sin)
	shifted := b.Chunks("rope.shifted", p.headSize()/2, p.rotateAll(b, "rope.shifted", graph.Attrs{Halves: true}, pairs, offset), "cos", "sin")
	return rotation{shifted[0], shifted[1]}
}

// rotateAll applies a rotation of one row to every row of x [..., headSize].
func (p parts) rotateAll(b *layers.Builder, name string, attrs graph.Attrs, x layers.Val, by rotation) layers.Val {
	shape, one := b.Graph.Values[x].Shape, graph.Int(1)
	x = b.Reshape(name+".rows", layers.Shape(one, one, graph.Product(shape[:len(shape)-1]...), graph.Int(p.headSize())), x)
	return b.Reshape(name, shape, b.Like(graph.OpRoPE, attrs, name+".rotated", x, by.cos, by.sin))
}
