// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"slices"

	"github.com/distorch/distorch/model/tensor"
)

// AttentionBytes returns the bytes of the queries, and of the keys and values together, in one block. It omits
// attentions whose keys depend only on the conditioning, as in cross-attention. A key or value head that
// several query heads share counts once.
func (r *ProgramRun) AttentionBytes() (query, keyValue tensor.Bytes) {
	s := r.Block
	tokens := make([]bool, len(s.Values)) // by value: it depends on the state's tokens
	for _, id := range s.Inputs {
		v := &s.Values[id]
		tokens[id] = len(v.Shape) > 2 && slices.ContainsFunc(r.State, func(t Tensor) bool { return t.Name == v.Name })
	}
	for _, st := range s.Steps {
		of := slices.ContainsFunc(st.In, func(id ValueID) bool { return tokens[id] })
		for _, id := range st.Out {
			tokens[id] = of
		}
		if st.Op == OpAttention && tokens[st.In[1]] {
			query += s.Values[st.In[0]].Bytes
			for _, id := range st.In[1:3] {
				keyValue += s.Values[id].Bytes / s.headRepeats(id)
			}
		}
	}
	return query, keyValue
}

// headRepeats returns how many query heads share each head of the keys or values id (grouped-query
// attention).
func (s *Segment) headRepeats(id ValueID) tensor.Bytes {
	for i := len(s.Steps) - 1; i >= 0; i-- {
		st := &s.Steps[i]
		if !slices.Contains(st.Out, id) {
			continue
		}
		switch same := !slices.ContainsFunc(st.In, func(o ValueID) bool { return o != st.In[0] }); {
		case st.Op == OpConcat && same:
			return tensor.Bytes(len(st.In))
		case st.Op != OpReshape && st.Op != OpRoPE:
			return 1
		}
		id = st.In[0]
	}
	return 1
}
