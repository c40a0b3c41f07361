// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"encoding/binary"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// Int8OpSet is the first op set whose nodes multiply int8 codes as integers.
const Int8OpSet = 3

// Int8 gives launches the steps of a model whose int8 layers are multiplied as
// integers: every linear whose weight is stored as int8 codes says how (Step.Int8).
// stored is how weight w of launch i is stored. Launches of one segment that
// store alike share one; those without int8 layers keep theirs.
func Int8(launches []Launch, stored func(i int, w WeightID) tensor.DType) []Launch {
	type key struct {
		of     *Segment
		groups string
	}
	made := map[key]*Segment{}
	out := slices.Clone(launches)
	for i := range out {
		s := out[i].Segment
		var groups []byte
		any := false
		for k := range s.Steps {
			n := 0
			// Steps without work are marked too, so that the packed weights do not depend on dimensions.
			if st := &s.Steps[k]; st.Op == OpLinear {
				n, _ = stored(i, st.Weights[0]).Int8()
			}
			any = any || n > 0
			groups = binary.AppendUvarint(groups, uint64(n))
		}
		if !any {
			continue
		}
		k := key{s, string(groups)}
		if made[k] == nil {
			made[k] = s.int8(groups)
		}
		out[i].Segment = made[k]
	}
	return out
}

// int8 is the segment with the steps' groups.
func (s *Segment) int8(groups []byte) *Segment {
	out := *s
	out.Steps = slices.Clone(s.Steps)
	for i := range out.Steps {
		n, size := binary.Uvarint(groups)
		out.Steps[i].Int8, groups = int(n), groups[size:]
	}
	return &out
}

// Int8Weights says of each weight of the segment whether it is multiplied as
// int8 codes, by its group (Step.Int8); 0 for the others.
func (s *Segment) Int8Weights() []int {
	out := make([]int, len(s.Weights))
	if r := s.Recorded(); r != nil {
		for i, w := range r.Weights {
			out[i] = w.Int8
		}
	}
	for i := range s.Steps {
		if st := &s.Steps[i]; st.Int8 > 0 {
			out[st.Weights[0]] = st.Int8
		}
	}
	return out
}

// Int8FLOPs is the part of Cost.LinearFLOPs that is done in integers.
func (s *Segment) Int8FLOPs() int64 {
	sum := int64(0)
	if r := s.Recorded(); r != nil {
		for i, w := range r.Weights {
			if w.Int8 > 0 {
				n, _ := product(2*w.Rows, s.Weights[i].Shape) // the graph's FLOPs are bounded
				sum += n
			}
		}
	}
	for i := range s.Steps {
		if st := &s.Steps[i]; st.Int8 > 0 {
			n, _ := product(2, s.Values[st.In[0]].Shape, s.Weights[st.Weights[0]].Shape[:1]) // count has found that it fits
			sum += n
		}
	}
	return sum
}

// Int8Bytes is about what a matrix of int8 codes takes when it is packed: the
// codes, and a few words for each row.
func Int8Bytes(s tensor.Shape) tensor.Bytes {
	n, _ := s.Elements() // of a weight that a graph has
	return tensor.Bytes(n + 12*s[0])
}
