// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package codedstate

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// The range of bits per element that a deployment may choose.
const (
	MinBits = 2
	MaxBits = 4
)

// ErrUnsupported marks a model whose state cannot be coded.
var ErrUnsupported = errors.New("state bits are not supported")

// CheckBits returns an error unless bits is between MinBits and MaxBits, or 0 for an uncoded state.
func CheckBits(bits int) error {
	if bits != 0 && (bits < MinBits || bits > MaxBits) {
		return fmt.Errorf("state bits %d: use 2, 3 or 4, or 0 for the exact output", bits)
	}
	return nil
}

// Rewrite returns a model that codes its state in the given bits per element, or m itself if bits is 0. m
// must be valid and already have its LoRAs. It is not modified. The error matches ErrUnsupported if m is
// recorded or does not have the structure of a transformer.
func Rewrite(m *graph.Model, bits int) (*graph.Model, error) {
	if err := CheckBits(bits); err != nil {
		return nil, err
	}
	switch {
	case bits == 0:
		return m, nil
	case m.HasCaches():
		return nil, fmt.Errorf("%w for causal models, which have caches: set them to 0", ErrUnsupported)
	case m.IsRecorded():
		return nil, fmt.Errorf("%w for recorded models: set them to 0, or use the step-parallel sampler", ErrUnsupported)
	case m.StateBits() != 0:
		return nil, fmt.Errorf("the state of %s is already coded in %d bits", m.Arch, m.StateBits())
	}
	coded, err := rewriteModel(m, bits)
	if err != nil {
		return nil, fmt.Errorf("%w for the family %s (%w): set them to 0", ErrUnsupported, m.Arch, err)
	}
	return coded, nil
}

func rewriteModel(m *graph.Model, bits int) (*graph.Model, error) {
	largest, err := largestDims(m)
	if err != nil {
		return nil, err
	}
	out := *m
	out.OpSet, out.Runs = max(m.OpSet, graph.StateOpSet), slices.Clone(m.Runs)
	current, parts := findStreams(m, bits)
	out.Head = rewriteHead(&m.Head, m.Runs[0].State, current)
	for i := range out.Runs {
		r := &out.Runs[i]
		if r.Entry != nil {
			current = current.afterEntry(r.Entry, r.State)
			r.Entry = rewriteEntry(r.Entry, parts)
		}
		if r.Block, err = rewriteBlock(&m.Runs[i], current, parts, largest); err != nil {
			return nil, fmt.Errorf("%s: %w", r.Name, err)
		}
		r.State = slices.Clone(r.State)
		for _, p := range parts {
			r.State = append(r.State, p.stateCopy)
		}
	}
	if out.StateBits() != bits {
		return nil, errors.New("no block attends to the tokens of the image or video")
	}
	return &out, graph.Validate(&out)
}

// rewriteHead returns a head that also outputs the first copies, between the state and the travelling
// values.
func rewriteHead(head *graph.Graph, state []graph.Value, first streams) graph.Graph {
	e := newEditor(head)
	var copies []graph.ValueID
	for k, v := range state {
		if parts := first[v.Name]; len(parts) > 0 {
			for i, x := range e.splitParts(head.Outputs[k], parts) {
				copies = append(copies, e.apply(graph.OpCast, graph.Attrs{}, parts[i].stateCopy, x))
			}
		}
	}
	e.Outputs = slices.Insert(e.Outputs, len(state), copies...)
	return e.Graph
}

// rewriteEntry returns an entry that passes the copies on unchanged.
func rewriteEntry(entry *graph.Graph, parts []*part) *graph.Graph {
	e := newEditor(entry)
	for _, p := range parts {
		e.addOutput(e.addInput(p.stateCopy))
	}
	return &e.Graph
}
