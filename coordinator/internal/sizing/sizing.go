// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package sizing chooses the workload of a deployment that several requests share.
//
// A workload is the largest request that a deployment has memory for, given in words such as
// width and text_tokens.
//
// The coordinator and its endpoint import it. It is pure, and must not import the store or proto.
package sizing

import (
	"maps"
	"strings"

	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Words are a workload or a request.
type Words = map[string]int64

// Model is a graph as a deployment runs it.
type Model struct {
	Graph *graph.Model
	DType string // f32, bf16 or f16
}

// Admit returns nil if a deployment placed for the workload takes the request. A request that is
// too large gives a *graph.DimError.
func (m Model) Admit(workload, request Words) error {
	dims, err := m.Graph.RequestRun(request)
	if err != nil {
		return err
	}
	bounds, err := m.Graph.Request(workload)
	if err != nil {
		return err
	}
	if m.Graph.Within(dims, bounds) == nil {
		return nil
	}
	p, err := m.specialise(workload)
	if err == nil {
		_, err = p.Within(dims)
	}
	return err
}

func (m Model) specialise(workload Words) (*graph.Program, error) {
	dtype, err := tensor.ParseDType(strings.ToUpper(m.DType))
	if err != nil {
		return nil, err
	}
	dims, err := m.Graph.Request(workload)
	if err != nil {
		return nil, err
	}
	return graph.Specialise(m.Graph, dims, dtype)
}

// Cover returns a small workload that admits both a and b. It keeps the widths, heights and
// frames of one of them where it can. The last resort is the maximum of every word.
func (m Model) Cover(a, b Words) Words {
	union := maps.Clone(a)
	for word, n := range b {
		union[word] = max(union[word], n)
	}
	for _, w := range []Words{a, b, withExtents(union, a), withExtents(union, b)} {
		if m.Admit(w, a) == nil && m.Admit(w, b) == nil {
			return w
		}
	}
	return union
}

// withExtents returns w with the widths, heights and frames of from, where from has them.
func withExtents(w, from Words) Words {
	out := maps.Clone(w)
	for word, n := range from {
		if n > 0 && graph.IsExtent(word) {
			out[word] = n
		}
	}
	return out
}

// IsOversized reports whether the request needs at most a fraction of the workload's scratch memory and caches.
func (m Model) IsOversized(workload, request Words, fraction float64) bool {
	scratch := func(w Words) (n tensor.Bytes) {
		if p, err := m.specialise(w); err == nil {
			for _, s := range p.Segments() {
				n = max(n, s.Arena)
			}
			for block := range m.Graph.Blocks() {
				n += footprint.RetainedBytes(p, block)
			}
		}
		return n
	}
	return float64(scratch(request)) <= fraction*float64(scratch(workload))
}
