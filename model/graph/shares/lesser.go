// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// Lean is what members of a group can do without but for the first, which has all tokens
// of some streams, such as the text's.
type Lean struct {
	Streams []string          // none: nothing
	Part    float64           // of all tokens that these streams have
	Needed  []map[string]bool // the others' weights: of the head, then of the blocks of each run
}

// Lean finds the lesser streams of a program, which the cut was made for.
func (c *Cut) Lean(p *graph.Program) (out Lean, err error) {
	s, err := c.At(p)
	if err != nil {
		return out, err
	}
	streams, tokens, err := s.lesser()
	if err != nil || len(streams) == 0 {
		return out, err
	}
	less, err := c.Without(p, streams...)
	if err != nil {
		return out, err
	}
	if s, err = less.At(p); err != nil {
		return out, err
	}
	for run := -1; run < len(p.Runs); run++ {
		needed, err := s.weights(run)
		if err != nil {
			return out, err
		}
		out.Needed = append(out.Needed, needed)
	}
	out.Streams, out.Part = streams, float64(tokens)/float64(s.Tokens)
	return out, nil
}

// lesser are streams that one member can have all tokens of: of those whose length does not
// follow from the size of the picture, all on one side of it. tokens is how many these are.
func (s *Sized) lesser() (streams []string, tokens int64, err error) {
	all, err := streamsOf(s.Program)
	if err != nil {
		return nil, 0, err
	}
	same, err := steadfast(s.Program)
	if err != nil {
		return nil, 0, err
	}
	var picture Span
	for name, r := range all {
		if !same[name] && r.count() > picture.Len() {
			picture = r[0]
		}
	}
	if picture.Len() == 0 { // a small image is padded to as many tokens as a smaller one
		return nil, 0, nil
	}
	for _, beside := range []func(Span) bool{
		func(t Span) bool { return t.End <= picture.First },
		func(t Span) bool { return t.First >= picture.End },
	} {
		streams, tokens = nil, 0
		for _, name := range slices.Sorted(maps.Keys(all)) {
			if r := all[name]; same[name] && r.count() > 0 && !slices.ContainsFunc(r, func(t Span) bool { return !beside(t) }) {
				streams, tokens = append(streams, name), tokens+r.count()
			}
		}
		if most, err := s.Without(streams...); err != nil || tokens > 0 && most.Len() == s.Tokens-tokens {
			return streams, tokens, err
		}
	}
	return nil, 0, nil
}

// steadfast are the streams that are as long for a smaller picture.
func steadfast(p *graph.Program) (map[string]bool, error) {
	free := graph.Dims{}
	for _, d := range p.Model.Dims {
		if d.Derived != nil {
			continue
		}
		if free[d.Name] = p.Dims[d.Name]; d.Request == "width" || d.Request == "height" {
			free[d.Name] = max(d.Min, p.Dims[d.Name]/2)
		}
	}
	dims, err := p.Model.Resolve(free)
	if err != nil {
		return nil, err
	}
	out := map[string]bool{}
	for _, v := range p.Model.Runs[0].State {
		if len(v.Shape) < 2 {
			continue
		}
		n, err := v.Shape[1].Eval(dims)
		if err != nil {
			return nil, err
		}
		before, err := v.Shape[1].Eval(p.Dims)
		if err != nil {
			return nil, err
		}
		out[v.Name] = n == before
	}
	return out, nil
}

// Without are the tokens that a member can have at most that is without some streams.
func (s *Sized) Without(streams ...string) (Span, error) {
	gone, err := goneIn(s.Program, streams)
	if err != nil {
		return Span{}, err
	}
	return (&Sized{Tokens: s.Tokens, gone: gone}).Most(), nil
}

// weights are the names of those that a member takes for the blocks of a run or, for run
// -1, for the head.
func (s *Sized) weights(run int) (map[string]bool, error) {
	var pieces []*Piece
	add := func(p *Piece, err error) error {
		if p != nil {
			pieces = append(pieces, p)
		}
		return err
	}
	if run < 0 {
		for _, at := range s.HeadSteps() {
			if err := add(s.Head(at, s.Most())); err != nil {
				return nil, err
			}
		}
	} else {
		if err := add(s.Entry(run, s.Most())); err != nil {
			return nil, err
		}
		steps, _ := s.Steps(run)
		for _, at := range steps {
			if err := add(s.Piece(run, at, 0, s.Most())); err != nil {
				return nil, err
			}
		}
	}
	out := map[string]bool{}
	for _, p := range pieces {
		for _, w := range p.Segment.Weights {
			of, _, _, _ := RowsOf(w.Name)
			out[of] = true
		}
	}
	return out, nil
}
