// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// blockFile is where a launch's weights lie in the file and in a buffer.
type blockFile struct {
	spans []checkpoint.Span
	of    [][2]int     // by weight: its spans, from first to last
	bytes tensor.Bytes // of the buffer
}

// findWeights finds every launch's weights in the file.
func (st *Stage) findWeights() error {
	for i := range st.launches {
		l := &st.launches[i]
		var err error
		if l.file, err = st.place(l); err != nil {
			return err
		}
		l.stored = l.file.bytes
		if err := st.chooseStorage(l); err != nil {
			return err
		}
	}
	return nil
}

// source returns the slices of the file that make up a weight, or a range of its rows (see graph.RowsOf).
func (c *Checkpoint) source(weight string) arch.Source {
	name, first, n, isPart := graph.RowsOf(weight)
	whole := arch.Source{Slices: []arch.Slice{{Tensor: name}}}
	if c.Source != nil {
		whole = c.Source(name)
	}
	if !isPart {
		return whole
	}
	out := arch.Source{Product: whole.Product}
	for _, s := range whole.Slices {
		if t, ok := c.File.Lookup(s.Tensor); s.Rows == 0 && ok && len(t.Shape) > 0 {
			s.Rows = t.Shape[0] - s.First
		}
		from, to := min(first, s.Rows), min(first+n, s.Rows)
		if first, n = first-from, n-(to-from); to > from {
			out.Slices = append(out.Slices, arch.Slice{Tensor: s.Tensor, First: s.First + from, Rows: to - from})
		}
	}
	return out
}

// pieces are a weight's bytes in the file, in the order of its rows.
type pieces struct {
	dtype tensor.DType
	parts []checkpoint.Span // At is from the weight's first byte
	bytes tensor.Bytes
	scale float32

	inputScale float32
	product    quantised.Product
}

// place finds a launch's tensors in the file and gives them places in a buffer:
// in the order of the file, so that neighbours are read together, every weight
// aligned.
func (st *Stage) place(l *launch) (blockFile, error) {
	found := make([]pieces, len(l.Segment.Weights))
	order := make([]int, len(found))
	l.weights = make([]engine.Weight, len(found))
	for i, w := range l.Segment.Weights {
		name := graph.Resolve(w.Name, l.Index)
		p, err := st.cfg.Checkpoint.find(name, w.Shape)
		if err != nil {
			return blockFile{}, err
		}
		found[i], order[i] = p, i
		l.weights[i] = engine.Weight{Name: name, DType: p.dtype, Shape: w.Shape, Scale: p.scale, InputScale: p.inputScale}
		l.formats = append(l.formats, p.format())
	}
	slices.SortStableFunc(order, func(a, b int) int {
		x, y := found[a].parts[0], found[b].parts[0]
		return cmp.Or(cmp.Compare(x.Part, y.Part), cmp.Compare(x.Offset, y.Offset))
	})
	f := blockFile{of: make([][2]int, len(found))}
	for _, i := range order {
		at := graph.Aligned(f.bytes)
		l.weights[i].Offset = at
		first := len(f.spans)
		for _, s := range found[i].parts {
			s.At += int64(at)
			f.spans = append(f.spans, s)
		}
		f.of[i] = [2]int{first, len(f.spans)}
		f.bytes = at + found[i].bytes
	}
	return f, nil
}

// find looks a weight up and checks that its rows add up to the shape.
func (c *Checkpoint) find(name string, shape tensor.Shape) (pieces, error) {
	const other = "the file is not the model that was placed"
	src := c.source(name)
	var p pieces
	rows := int64(0)
	for _, s := range src.Slices {
		t, ok := c.File.Lookup(s.Tensor)
		if !ok {
			return p, fmt.Errorf("%s: tensor %q is missing; %s", c.File.Path(), s.Tensor, other)
		}
		p.inputScale, p.product = t.InputScale, cmp.Or(src.Product, t.Product)
		if len(src.Slices) == 1 && s.First == 0 && s.Rows == 0 && s.Columns == nil {
			if !t.Shape.ReadAs(shape) {
				return p, fmt.Errorf("%s: tensor %q is %v, the graph takes %v; %s", c.File.Path(), s.Tensor, t.Shape, shape, other)
			}
			p.dtype, p.scale, p.bytes, p.parts = t.DType, t.Scale, t.Size, []checkpoint.Span{spanOf(t)}
			break
		}
		cut, err := slice(t, s)
		if err != nil || len(p.parts) > 0 && (t.DType != p.dtype || t.Scale != p.scale) {
			return p, fmt.Errorf("%s: tensor %q, %v %v, does not give rows of weight %q, %v; %s", c.File.Path(), s.Tensor, t.DType, t.Shape, name, shape, other)
		}
		p.dtype, p.scale = t.DType, t.Scale
		parts, size := []checkpoint.Span{spanOf(cut)}, cut.Size
		if s.Columns != nil {
			if parts, size, err = columns(cut, s); err != nil {
				return p, fmt.Errorf("%s: %w", c.File.Path(), err)
			}
		}
		for _, part := range parts {
			part.At += int64(p.bytes)
			p.parts = append(p.parts, part)
		}
		p.bytes += size
		rows += cut.Shape[0]
	}
	if want, err := shape.Bytes(p.dtype); err != nil || p.bytes != want || len(p.parts) == 0 {
		return p, fmt.Errorf("%s: weight %q has %d rows, %v, where the graph takes %v; %s", c.File.Path(), name, rows, p.bytes, shape, other)
	}
	return p, nil
}

// slice is rows of a tensor as a tensor.
func slice(t checkpoint.Tensor, s arch.Slice) (checkpoint.Tensor, error) {
	if len(t.Shape) == 0 || t.Shape[0] <= 0 {
		return t, fmt.Errorf("tensor %q has no rows", t.Name)
	}
	all := t.Shape[0]
	n := s.Rows
	if n == 0 {
		n = all - s.First
	}
	if s.First < 0 || n < 0 || s.First > all || n > all-s.First {
		return t, fmt.Errorf("tensor %q has %d rows", t.Name, all)
	}
	row := int64(t.Size) / all
	t.Shape = slices.Clone(t.Shape)
	t.Shape[0] = n
	t.Offset += s.First * row
	t.Size = tensor.Bytes(n * row)
	return t, nil
}

func spanOf(t checkpoint.Tensor) checkpoint.Span {
	return checkpoint.Span{Part: t.Part, Offset: t.Offset, Size: int64(t.Size)}
}

// columns are parts of each row of a matrix, side by side, and what all of them take.
func columns(t checkpoint.Tensor, s arch.Slice) (out []checkpoint.Span, all tensor.Bytes, err error) {
	size, step := int64(t.DType.Size()), int64(0)
	rows := checkpoint.Rows{Count: t.Shape[0]}
	if rows.Count == 0 {
		return nil, 0, nil
	}
	rows.Stride = int64(t.Size) / rows.Count
	for _, c := range s.Columns {
		if size == 0 || t.DType.Blocked() || c[0] < 0 || c[1] < c[0] || c[1]*size > rows.Stride {
			return nil, 0, fmt.Errorf("tensor %q, %v %v, does not give columns %d to %d", t.Name, t.DType, t.Shape, c[0], c[1])
		}
		out = append(out, checkpoint.Span{Part: t.Part, Offset: t.Offset + c[0]*size, Size: (c[1] - c[0]) * size, At: step})
		step += (c[1] - c[0]) * size
	}
	rows.Step = step
	for i := range out {
		out[i].Rows = rows
	}
	return out, tensor.Bytes(step * rows.Count), nil
}

func (l *launch) name() string {
	if l.Run < 0 {
		return l.Segment.Name
	}
	return fmt.Sprintf("%s %d", l.Segment.Name, l.Index)
}
