// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import "slices"

// LastUses returns, for each value, the last step that reads it or one of its views.
func (s *Segment) LastUses() []int {
	last := make([]int, len(s.Values))
	for i := range slices.Backward(s.Steps) {
		st := &s.Steps[i]
		if st.Skipped {
			continue
		}
		until := i
		if st.View && st.Op != OpConcat {
			for _, out := range st.Out {
				until = max(until, last[out])
			}
		}
		for _, in := range st.In {
			last[in] = max(last[in], until)
		}
	}
	return last
}

// IsContiguous reports whether a value's elements lie in row-major order without gaps.
func (t *Tensor) IsContiguous() bool {
	next := int64(1)
	for d, n := range slices.Backward(t.Shape) {
		if n > 1 && t.Place.Strides[d] != next {
			return false
		}
		next *= n
	}
	return true
}
