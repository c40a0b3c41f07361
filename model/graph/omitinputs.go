// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// omitPrefix begins a request parameter that omits an input and all values computed from it, as in
// without_guidance.
const omitPrefix = "without_"

// optionalInput is the only input that may be omitted. ComfyUI's node "Flux Disable Guidance" does that.
const optionalInput = "guidance"

// RequestRun is Request for one sampling run of a deployment. Besides the sizes of a workload, it accepts
// parameters that omit an input, such as without_guidance = 1.
func (m *Model) RequestRun(words map[string]int64) (Dims, error) {
	sizes := maps.Clone(words)
	left := Dims{}
	for _, w := range sortedNames(words) {
		if name, ok := strings.CutPrefix(w, omitPrefix); ok {
			delete(sizes, w)
			if words[w] != 0 {
				left[w] = 1
			}
			if _, err := m.omitInput(name); err != nil {
				return nil, err
			}
		}
	}
	dims, err := m.Request(sizes)
	if err != nil {
		return nil, err
	}
	maps.Copy(dims, left)
	return dims, nil
}

// applyOmissions returns the model without the inputs that free omits, and the remaining dimensions.
func (m *Model) applyOmissions(free Dims) (*Model, Dims, error) {
	rest := free
	for _, w := range sortedNames(free) {
		name, ok := strings.CutPrefix(w, omitPrefix)
		if !ok {
			continue
		}
		if len(rest) == len(free) {
			rest = maps.Clone(free)
		}
		delete(rest, w)
		var err error
		if m, err = m.omitInput(name); err != nil {
			return nil, nil, err
		}
	}
	return m, rest, nil
}

// omitInput returns a copy of the model in which the input is empty. The input's only effect must be a
// term of a sum, which is dropped. Values, weights and nodes keep their ids, so that the copy can use the
// original's memory and weights.
func (m *Model) omitInput(input string) (*Model, error) {
	errRequired := fmt.Errorf("%s cannot do without %s", m.Arch, quote(input))
	at := slices.IndexFunc(m.Inputs, func(v Value) bool { return v.Name == input })
	if at < 0 || input != optionalInput {
		return nil, errRequired
	}
	out := *m
	out.Inputs = slices.Clone(m.Inputs)
	makeEmpty(&out.Inputs[at])
	head, ok := m.Head.withEmptyInput(input)
	if !ok {
		return nil, errRequired
	}
	out.Head = *head
	return &out, nil
}

// makeEmpty sets the first extent of v to 0.
func makeEmpty(v *Value) {
	v.Shape = slices.Clone(v.Shape)
	v.Shape[0] = Int(0)
}

// WithOmissions omits from g the inputs that are omitted in m. g must be the model's head or a rewritten form of
// it.
func WithOmissions(g *Graph, m *Model) (*Graph, error) {
	for i := range m.Inputs {
		if v := &m.Inputs[i]; v.Name == optionalInput && v.Shape[0].Kind == ExprInt && v.Shape[0].Value == 0 {
			left, ok := g.withEmptyInput(v.Name)
			if !ok {
				return nil, fmt.Errorf("%s cannot do without %s", m.Arch, quote(v.Name))
			}
			g = left
		}
	}
	return g, nil
}

// withEmptyInput returns a copy of the graph in which the input and all values computed from it are empty.
// It returns false unless these values affect the outputs only as terms of sums.
func (g *Graph) withEmptyInput(input string) (*Graph, bool) {
	out := *g
	out.Values, out.Nodes = slices.Clone(g.Values), slices.Clone(g.Nodes)
	empty := make([]bool, len(out.Values))
	for _, id := range out.Inputs {
		if out.Values[id].Name == input {
			makeEmpty(&out.Values[id])
			empty[id] = true
		}
	}
	for i, n := range out.Nodes {
		emptyInput := slices.IndexFunc(n.In, func(id ValueID) bool { return empty[id] })
		switch {
		case emptyInput < 0:
			continue
		case n.Op == OpAdd && !empty[n.In[1-emptyInput]]:
			out.Nodes[i] = Node{Op: OpReshape, In: []ValueID{n.In[1-emptyInput]}, Out: n.Out}
			continue
		case !operations[n.Op].rowwise || emptyInput != 0 || n.Op == OpMul && !empty[n.In[1]]:
			return nil, false
		}
		for _, id := range n.Out {
			if slices.Contains(out.Outputs, id) {
				return nil, false
			}
			makeEmpty(&out.Values[id])
			empty[id] = true
		}
	}
	return &out, true
}

// planMemoryWithin is planMemory for a segment that does less work than bound. Its values have other
// lifetimes, so it cannot adopt bound's offsets. It returns an error if it needs a larger arena.
func (s *Segment) planMemoryWithin(bound *Segment, keep bool) error {
	if err := s.planMemory(nil, keep); err != nil {
		return err
	}
	if bound != nil && s.Arena > bound.Arena {
		return fmt.Errorf("needs %v of scratch memory, but the workload's program has only %v", s.Arena, bound.Arena)
	}
	return nil
}
