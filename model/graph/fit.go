// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"maps"
	"slices"
	"strings"
)

// IsExtent reports whether a request parameter is a width, a height or a number of frames. A request may
// exceed its workload in one of these if it is smaller in another.
func IsExtent(word string) bool {
	return word == "frames" || strings.HasSuffix(word, "width") || strings.HasSuffix(word, "height")
}

// withinByCost specialises the model for a request that exceeds p in some extent, such as a
// portrait where p is a landscape. It returns nil unless the request fits p's memory: no
// arena, input, output, constant or state may be larger than in p.
func (p *Program) withinByCost(request Dims) *Program {
	bounds := maps.Clone(p.Dims)
	for _, d := range p.Model.Dims {
		if IsExtent(d.Request) {
			bounds[d.Name] = d.Max
		}
	}
	if p.Model.Within(request, bounds) != nil {
		return nil
	}
	q, err := specialise(p.Model, request, p.Compute, p, p.kept)
	if err != nil || !slices.EqualFunc(q.tensors(), p.tensors(), func(a, b Tensor) bool { return a.Bytes <= b.Bytes }) {
		return nil
	}
	return q
}

// tensors returns the values that cross a segment's boundary and those inside a block, in an
// order that does not depend on the dimensions. Devices that share a block size their
// exchange buffers by the latter. Head, entries and tail are bounded by their arenas alone.
func (p *Program) tensors() []Tensor {
	all := slices.Concat(p.Inputs, []Tensor{p.Output}, p.Travel, p.Constants)
	for _, r := range p.Runs {
		all = slices.Concat(all, r.State, r.Block.Values)
	}
	return all
}
