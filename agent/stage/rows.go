// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// A sequence-parallel stage splits fused matrices, such as a QKV projection, into ranges of rows. This
// file copies such ranges out of whole matrices and back, so that joining or leaving a group reads no file.

// rowRange is a weight of a launch, as a range of the rows of the model's weight.
type rowRange struct {
	launch     *launch
	index      int
	first, end int64
}

// rowsOf returns the name of the model's weight that weight i of l is a part of, and its rows there.
func rowsOf(l *launch, i int) (whole string, rows rowRange) {
	w := &l.weights[i]
	whole, first, n, isPart := graph.RowsOf(w.Name)
	if !isPart && len(w.Shape) > 0 {
		n = w.Shape[0]
	}
	return whole, rowRange{l, i, first, first + n}
}

// packingOf returns the layout of weight i of l in its buffer.
func (st *Stage) packingOf(l *launch, i int) engine.Packing {
	if w := &l.weights[i]; st.cfg.Stored {
		n, _ := w.Shape.Bytes(w.DType) // findWeights has counted it
		return engine.Packing{TileRows: 1, Sections: []engine.Section{{Bytes: n}}}
	}
	if p, ok := st.programs[l.Segment].(engine.RowPlacer); ok {
		return p.Packing(i)
	}
	return engine.Packing{Form: fmt.Sprint(l.Run, l.name())} // only the same block is known to pack it alike
}

// matchRows adds to l's overlaps the unmarked weights whose rows the previous stage has in other ranges.
func (st *Stage) matchRows(l *launch, held map[string][]rowRange, all []overlap) []overlap {
	if l.Segment.Recorded() != nil { // its names are those of a file, whatever they look like
		return all
	}
	for i := range l.weights {
		if l.weights[i].Kept {
			continue
		}
		whole, want := rowsOf(l, i)
		for old, moves := range st.coverRows(want, held[whole]) {
			k := slices.IndexFunc(all, func(o overlap) bool { return o.old == old })
			if k < 0 {
				k, all = len(all), append(all, overlap{old: old})
			}
			if all[k].rows == nil {
				all[k].rows = map[int][]move{}
			}
			all[k].rows[i] = moves
		}
	}
	return all
}

// coverRows returns the moves that fill a weight, by previous launch. It returns nil if a row is missing.
func (st *Stage) coverRows(want rowRange, held []rowRange) map[*launch][]move {
	found := map[*launch][]move{}
	for row := want.first; row < want.end; {
		k := slices.IndexFunc(held, func(from rowRange) bool {
			return from.first <= row && row < from.end && st.canCopyRows(want, from)
		})
		if k < 0 {
			return nil
		}
		from, end := held[k], min(want.end, held[k].end)
		sources := st.cfg.Previous.locateRows(from, row, end)
		for s, to := range st.locateRows(want, row, end) {
			found[from.launch] = append(found[from.launch], move{sources[s].Offset, to.Offset, to.Bytes})
		}
		row = end
	}
	return found
}

// canCopyRows reports whether the common rows of two ranges are whole tiles with the same bytes.
func (st *Stage) canCopyRows(to, from rowRange) bool {
	w, p := &to.launch.weights[to.index], st.packingOf(to.launch, to.index)
	if len(p.Sections) == 0 || !w.Shape[1:].Equal(from.launch.weights[from.index].Shape[1:]) {
		return false
	}
	if slices.ContainsFunc([]int64{to.first, to.end, from.first, from.end}, func(row int64) bool { return row%p.TileRows != 0 }) {
		return false
	}
	for _, s := range p.Sections {
		if s.IsShared && len(st.cfg.Checkpoint.source(graph.WholeWeight(w.Name)).Slices) > 1 {
			return false // each tensor of the file has its own scale
		}
		if !s.IsShared && int64(s.Bytes)%(to.end-to.first) != 0 {
			return false
		}
	}
	return st.isSameWeight(to.launch, from.launch, to.index, from.index)
}

// locateRows returns the bytes of a launch's buffer that hold the rows from first to end, by section.
func (st *Stage) locateRows(r rowRange, first, end int64) (sections []engine.Section) {
	at, _ := st.weightOffsets(r.launch) // a weight with sections has an offset
	start, _ := at(r.index)
	for _, s := range st.packingOf(r.launch, r.index).Sections {
		if s.Offset += start; !s.IsShared {
			row := s.Bytes / tensor.Bytes(r.end-r.first)
			s.Offset, s.Bytes = s.Offset+row*tensor.Bytes(first-r.first), row*tensor.Bytes(end-first)
		}
		sections = append(sections, s)
	}
	return sections
}
