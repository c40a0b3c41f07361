// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"encoding/binary"
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// Int8OpSet is the first op set that multiplies int8 weights as integers.
const Int8OpSet = 3

// Int8 returns the launches with Step.Int8 set on every linear whose weight is stored as int8, so that
// engines multiply it as integers. stored returns the dtype of weight w of launch i. Launches that shared
// a segment still share one if their int8 layers match. A launch without int8 layers keeps its segment.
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
			made[k] = s.withInt8Groups(groups)
		}
		out[i].Segment = made[k]
	}
	return out
}

// withInt8Groups returns a copy of the segment with Step.Int8 set from groups, which has one uvarint per
// step.
func (s *Segment) withInt8Groups(groups []byte) *Segment {
	out := *s
	out.Steps = slices.Clone(s.Steps)
	for i := range out.Steps {
		n, size := binary.Uvarint(groups)
		out.Steps[i].Int8, groups = int(n), groups[size:]
	}
	return &out
}

// Int8Weights returns Step.Int8 for each weight of the segment. It is 0 for a weight that is not
// multiplied as int8.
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

// Int8FLOPs returns the part of Cost.LinearFLOPs that is computed in integers.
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
			n, _ := product(2, s.Values[st.In[0]].Shape, s.Weights[st.Weights[0]].Shape[:1]) // countCost has ruled out overflow
			sum += n
		}
	}
	return sum
}

// Int8Bytes estimates the packed size of an int8 matrix: one byte per element and 12 bytes per row.
func Int8Bytes(s tensor.Shape) tensor.Bytes {
	n, _ := s.Elements() // the size of a valid graph's weight cannot overflow
	return tensor.Bytes(n + 12*s[0])
}
