// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// MinorStreams describes the data that only the first member of a group needs. That member has all tokens of some
// streams, such as the text, so the other members need fewer weights.
type MinorStreams struct {
	Streams []string          // the streams that only the first member has; may be empty
	Part    float64           // their fraction of all tokens
	Needed  []map[string]bool // the other members' weights: for the head, then for each run
}

// MinorStreams finds the streams that the first member can have alone. p must be the program that c was created
// for.
func (c *DividedModel) MinorStreams(p *graph.Program) (out MinorStreams, err error) {
	if isCoded(p) { // every member computes K and V of all streams
		return out, nil
	}
	s, err := c.At(p)
	if err != nil {
		return out, err
	}
	streams, tokens, err := s.minorStreams()
	if err != nil || len(streams) == 0 {
		return out, err
	}
	reduced, err := c.Without(p, streams...)
	if err != nil {
		return out, err
	}
	if s, err = reduced.At(p); err != nil {
		return out, err
	}
	for run := -1; run < len(p.Runs); run++ {
		needed, err := s.weightNames(run)
		if err != nil {
			return out, err
		}
		out.Needed = append(out.Needed, needed)
	}
	out.Streams, out.Part = streams, float64(tokens)/float64(s.Tokens)
	return out, nil
}

// minorStreams returns the streams that one member can have alone, and their total number of tokens. They
// must not depend on the image size, and must all come before the image's tokens or all after them.
func (s *Sized) minorStreams() (streams []string, tokens int64, err error) {
	all, err := streamsOf(s.Program)
	if err != nil {
		return nil, 0, err
	}
	isFixed, err := fixedLengthStreams(s.Program)
	if err != nil {
		return nil, 0, err
	}
	var image Span
	for name, r := range all {
		if !isFixed[name] && r.count() > image.Len() {
			image = r[0]
		}
	}
	if image.Len() == 0 { // padding can make a tiny image look like a fixed-length stream
		return nil, 0, nil
	}
	for _, beside := range []func(Span) bool{
		func(t Span) bool { return t.End <= image.First },
		func(t Span) bool { return t.First >= image.End },
	} {
		streams, tokens = nil, 0
		for _, name := range slices.Sorted(maps.Keys(all)) {
			if r := all[name]; isFixed[name] && r.count() > 0 && !slices.ContainsFunc(r, func(t Span) bool { return !beside(t) }) {
				streams, tokens = append(streams, name), tokens+r.count()
			}
		}
		if remaining, err := s.Without(streams...); err != nil || tokens > 0 && remaining.Len() == s.Tokens-tokens {
			return streams, tokens, err
		}
	}
	return nil, 0, nil
}

// fixedLengthStreams reports for each stream whether its length is unchanged when width and height are
// halved.
func fixedLengthStreams(p *graph.Program) (map[string]bool, error) {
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

// Without returns the largest span of tokens that a member can have if it omits the given streams.
func (s *Sized) Without(streams ...string) (Span, error) {
	gone, err := tokensOf(s.Program, streams)
	if err != nil {
		return Span{}, err
	}
	return (&Sized{Tokens: s.Tokens, omitted: gone}).MaxSpan(), nil
}

// weightNames returns the names of the weights that this member needs for a run, or for the head if run is
// -1.
func (s *Sized) weightNames(run int) (map[string]bool, error) {
	var pieces []*Piece
	add := func(p *Piece, err error) error {
		if p != nil {
			pieces = append(pieces, p)
		}
		return err
	}
	if run < 0 {
		for _, at := range s.HeadSteps() {
			if err := add(s.Head(at, s.MaxSpan())); err != nil {
				return nil, err
			}
		}
	} else {
		if err := add(s.Entry(run, s.MaxSpan())); err != nil {
			return nil, err
		}
		steps, _ := s.Steps(run)
		for _, at := range steps {
			if err := add(s.Piece(run, at, 0, s.MaxSpan())); err != nil {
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
