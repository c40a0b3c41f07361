// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// StateOpSet is the first op set that has OpStateEncode and OpStateDecode.
const StateOpSet = 7

// StateCopyPrefix begins the name of each value of a run's state that is a decoded copy of some tokens.
// Package model/codedstate adds these values.
const StateCopyPrefix = "state_copy."

// IsStateCopy reports whether the named value of a run's state is a decoded copy.
func IsStateCopy(name string) bool { return strings.HasPrefix(name, StateCopyPrefix) }

// StateBits returns the lowest number of bits per element in which the model codes its state, or 0 if it
// does not code it.
func (m *Model) StateBits() (bits int) {
	for i := range m.Runs {
		if n := m.Runs[i].Block.stateBits(); n > 0 && (bits == 0 || n < bits) {
			bits = n
		}
	}
	return bits
}

// stateBits is Model.StateBits for one graph.
func (g *Graph) stateBits() (bits int) {
	for i := range g.Nodes {
		if n := &g.Nodes[i]; n.Op == OpStateDecode && (bits == 0 || n.Attrs.Bits < bits) {
			bits = n.Attrs.Bits
		}
	}
	return bits
}

// Coded returns the size of one block's codes, and the cost of decoding them and projecting K and V. Under
// sequence parallelism every member repeats that work for all tokens. Both are zero for an uncoded model.
func (r *ProgramRun) Coded() (codes tensor.Bytes, repeated Cost) {
	// The origin of a step's outputs is the greatest origin of its inputs.
	const fromCopy, fromState = 1, 2
	s := r.Block
	origins := make([]int, len(s.Values))
	for _, id := range s.Inputs {
		v := &s.Values[id]
		if len(v.Shape) > 2 && slices.ContainsFunc(r.State, func(t Tensor) bool { return t.Name == v.Name }) {
			origins[id] = fromState
		}
	}
	for i := range s.Steps {
		st, origin := &s.Steps[i], 0
		if st.Skipped {
			continue
		}
		for _, id := range st.In {
			origin = max(origin, origins[id])
		}
		if st.Op == OpStateDecode {
			origin = fromCopy
			codes += s.Values[st.In[0]].Bytes
		}
		for _, id := range st.Out {
			origins[id] = origin
		}
		if origin == fromCopy {
			_ = s.countStep(st, &repeated) // countCost has ruled out an error
		}
	}
	return codes, repeated
}

func consumeBits(a *Attrs) error {
	const minBits, maxBits = 2, 6
	if a.Bits < minBits || a.Bits > maxBits {
		return fmt.Errorf("%d bits, must be %d to %d", a.Bits, minBits, maxBits)
	}
	if a.Saturate {
		return errors.New("a coded state cannot be saturated")
	}
	a.Bits = 0
	return nil
}

func checkStateEncode(a Attrs, in, out []typedValue, _ []Weight) error {
	return firstError(checkSameShape(in[0], in[1]), checkCodes(a.Bits, out[0], in[1]))
}

func checkStateDecode(a Attrs, in, out []typedValue, _ []Weight) error {
	return firstError(checkSameType(in[1], out[0]), checkCodes(a.Bits, in[0], in[1]))
}

// checkCodes requires a copy [B,S,D] in f32, and codes that hold its tiles.
func checkCodes(bits int, codes, stateCopy typedValue) error {
	if err := firstError(checkRank(stateCopy, 3), checkKind(stateCopy, F32), checkKind(codes, F32)); err != nil {
		return err
	}
	s := stateCopy.shape
	if s[2] == 0 {
		return fmt.Errorf("%s %v has no channels", stateCopy.name, s)
	}
	want := tensor.Shape{s[0], (s[1] + StateTileRows - 1) / StateTileRows, StateTileWords(s[2], bits)}
	if !codes.shape.Equal(want) {
		return fmt.Errorf("%s is %v, must be %v for %s %v in %d bits", codes.name, codes.shape, want, stateCopy.name, s, bits)
	}
	return nil
}
