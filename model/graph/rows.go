// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "math"

// RowIndexBounds maps each input that holds row indices for an OpTake, anywhere in the model, to the number of
// rows that it may index. Callers must reject a request with an index out of range (see IsRowIndex).
func (p *Program) RowIndexBounds() map[string]int64 {
	travelling := map[string]int64{}
	for _, s := range p.Segments()[1:] {
		for name, n := range s.rowIndexInputs(nil) {
			keepMin(travelling, name, n)
		}
	}
	made := map[ValueID]int64{}
	for i, id := range p.Head.Outputs[len(p.Runs[0].State):] {
		if n, ok := travelling[p.Travel[i].Name]; ok {
			made[id] = n
		}
	}
	return p.Head.rowIndexInputs(made)
}

// rowIndexInputs is RowIndexBounds for one segment. of lists values that later segments use as indices, with
// their bounds. It may be nil, and is modified.
func (s *Segment) rowIndexInputs(of map[ValueID]int64) map[string]int64 {
	if of == nil {
		of = map[ValueID]int64{}
	}
	for i := len(s.Steps) - 1; i >= 0; i-- {
		st := &s.Steps[i]
		switch n, used := of[st.Out[0]]; {
		case st.Op == OpTake && len(st.Weights) > 0:
			keepMin(of, st.In[0], s.Weights[st.Weights[0]].Shape[0])
		case st.Op == OpTake:
			keepMin(of, st.In[0], s.Values[st.In[1]].Shape[0])
		case used && (st.Op == OpReshape || st.Op == OpCast || st.Op == OpConcat):
			for _, id := range st.In {
				keepMin(of, id, n)
			}
		}
	}
	out := map[string]int64{}
	for _, id := range s.Inputs {
		if n, ok := of[id]; ok {
			out[s.Values[id].Name] = n
		}
	}
	return out
}

// keepMin sets m[k] to n unless it already holds a smaller number.
func keepMin[K comparable](m map[K]int64, k K, n int64) {
	if old, ok := m[k]; !ok || n < old {
		m[k] = n
	}
}

// IsRowIndex reports whether v is a whole number from 0 to n-1.
func IsRowIndex(v float32, n int64) bool {
	return v >= 0 && float64(v) < float64(n) && float64(v) == math.Trunc(float64(v))
}
