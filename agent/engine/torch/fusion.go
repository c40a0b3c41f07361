// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The worker's operations that normalise their first input themselves.
const (
	opAdaLN    graph.Op = "adaln"     // layer_norm, then modulate
	opRMSAdaLN graph.Op = "rms_adaln" // rms_norm, then modulate
	opRMSRoPE  graph.Op = "rms_rope"  // rms_norm with a weight, then rope
)

// ropeHeadMultiple divides the head sizes that the fused rms_norm and rope support.
const ropeHeadMultiple = 32

// fuseNorms returns the segment's steps for the worker. With a norm kernel, a peephole pass moves
// each norm that only feeds a modulation or a rotary embedding into that step.
//
// A fused pair rounds once instead of twice. The pass must therefore find the same pairs in a whole
// block as in its pieces for sequence parallelism. It looks through the reshapes and splits that
// those pieces add, and its rules do not depend on the number of rows.
func fuseNorms(s *graph.Segment) []graph.Step {
	if set, _ := kernels.Parse(s.Kernels); set[kernels.Norm] == "" { // The worker reports an invalid set.
		return s.Steps
	}
	steps := slices.Clone(s.Steps)
	for i := range s.Steps {
		op, consumers := findFusion(s, i)
		if len(consumers) == 0 {
			continue
		}
		norm := &s.Steps[i]
		isDirect := !slices.ContainsFunc(consumers, func(c int) bool {
			return s.Steps[c].In[0] != norm.Out[0] || isOverwritten(s, norm.In[0], i+1, c)
		})
		for _, c := range consumers {
			st := &steps[c]
			st.Op, st.Weights, st.Attrs.Eps = op, norm.Weights, norm.Attrs.Eps
			if isDirect {
				st.In = slices.Concat(norm.In, st.In[1:])
			}
		}
		if isDirect {
			steps[i].Skipped = !s.RetainsValues // A tap may read the norm's result.
		} else { // A copy carries the norm's input to the consumers.
			steps[i].Node = graph.Node{Op: graph.OpCast, In: norm.In, Out: norm.Out}
		}
	}
	return steps
}

// findFusion returns the fused operation for step i, and the steps that it replaces. There are none
// if step i is not a norm that can be fused.
func findFusion(s *graph.Segment, i int) (graph.Op, []int) {
	st := &s.Steps[i]
	if st.Skipped || st.View || st.Op != graph.OpLayerNorm && st.Op != graph.OpRMSNorm || st.Attrs.Plus1 {
		return "", nil
	}
	x := &s.Values[st.In[0]]
	switch {
	case x.DType != s.Values[st.Out[0]].DType:
		return "", nil
	case len(st.Weights) == 0 && st.Op == graph.OpLayerNorm:
		return opAdaLN, findModulations(s, st.Out[0])
	case len(st.Weights) == 0:
		return opRMSAdaLN, findModulations(s, st.Out[0])
	case st.Op == graph.OpRMSNorm && x.DType != tensor.F32 && width(x)%ropeHeadMultiple == 0:
		return opRMSRoPE, findRotation(s, st.Out[0])
	}
	return "", nil
}

// findModulations returns the modulations that read a value, directly or through reshapes and
// splits that keep its rows intact. It returns nil if the value has any other use, or if its rows
// are modulated more than once, since those steps may be in different pieces.
func findModulations(s *graph.Segment, id graph.ValueID) (found []int) {
	var modulated tensor.Bytes
	for pending := []graph.ValueID{id}; len(pending) > 0; pending = pending[1:] {
		v := pending[0]
		if slices.Contains(s.Outputs, v) || width(&s.Values[v]) != width(&s.Values[id]) {
			return nil
		}
		for _, r := range findReaders(s, v) {
			switch st := &s.Steps[r]; {
			case st.Op == graph.OpReshape || st.Op == graph.OpSplit:
				pending = append(pending, st.Out...)
			case st.Op == graph.OpModulate && !slices.Contains(st.In[1:], v):
				found, modulated = append(found, r), modulated+s.Values[v].Bytes
			default:
				return nil
			}
		}
	}
	if modulated > s.Values[id].Bytes {
		return nil
	}
	return found
}

// findRotation returns the rotary embedding that is a value's only use, or nil.
//
// Keys of grouped-query attention are repeated before the rotation in a whole block, and after it in
// the pieces, so the search passes such a repetition. It passes no other reshape: a piece with only
// one stream of tokens has a reshape where the whole block concatenates the streams.
func findRotation(s *graph.Segment, id graph.ValueID) []int {
	follow := func(path ...graph.Op) []int {
		var readers []int
		v := id
		for _, op := range path {
			if readers = findReaders(s, v); len(readers) != 1 || slices.Contains(s.Outputs, v) {
				return nil
			}
			st := &s.Steps[readers[0]]
			hasOtherInputs := slices.ContainsFunc(st.In, func(in graph.ValueID) bool { return in != v })
			if st.Op != op || st.In[0] != v || op == graph.OpConcat && hasOtherInputs || width(&s.Values[st.Out[0]]) != width(&s.Values[id]) {
				return nil
			}
			v = st.Out[0]
		}
		return readers
	}
	if found := follow(graph.OpRoPE); found != nil {
		return found
	}
	return follow(graph.OpReshape, graph.OpConcat, graph.OpReshape, graph.OpRoPE)
}

// findReaders returns the executed steps that read a value.
func findReaders(s *graph.Segment, id graph.ValueID) (readers []int) {
	for i := range s.Steps {
		if !s.Steps[i].Skipped && slices.Contains(s.Steps[i].In, id) {
			readers = append(readers, i)
		}
	}
	return readers
}

// isOverwritten reports whether a step in [first, end) may write to a value's memory.
func isOverwritten(s *graph.Segment, id graph.ValueID, first, end int) bool {
	v := &s.Values[id]
	overlaps := func(out graph.ValueID) bool {
		o := &s.Values[out]
		return o.Place.Space == v.Place.Space && o.Place.Index == v.Place.Index && o.Place.Offset < endOffset(v) && v.Place.Offset < endOffset(o)
	}
	return slices.ContainsFunc(s.Steps[first:end], func(st graph.Step) bool {
		return !st.Skipped && !st.View && slices.ContainsFunc(st.Out, overlaps)
	})
}

// endOffset returns the offset after a value's last element.
func endOffset(v *graph.Tensor) tensor.Bytes {
	elements := int64(1)
	for d, n := range v.Shape {
		elements += (n - 1) * v.Place.Strides[d]
	}
	return v.Place.Offset + tensor.Bytes(elements)*tensor.Bytes(v.DType.Size())
}

// width returns the extent of a value's last dimension.
func width(v *graph.Tensor) int64 { return v.Shape[len(v.Shape)-1] }
