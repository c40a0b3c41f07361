// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families_test

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// In every family a workload bounds the memory of a request, not each of its sides.
func TestWorkloadBoundsCost(t *testing.T) {
	type words = map[string]int64
	cases := []struct {
		name            string
		placed, request words
		fits            bool
	}{
		{"portrait after landscape", words{"width": 1280, "height": 704}, words{"width": 704, "height": 1280}, true},
		{"landscape after portrait", words{"width": 704, "height": 1280}, words{"width": 1280, "height": 704}, true},
		{"narrow portrait after square", words{"width": 1024, "height": 1024}, words{"width": 832, "height": 1216}, true},
		{"square after landscape", words{"width": 1280, "height": 704}, words{"width": 1024, "height": 1024}, false},
		{"batch for size", words{"width": 1024, "height": 1024}, words{"width": 256, "height": 256, "batch": 2}, false},
		{
			"reference turned too",
			words{"width": 1280, "height": 704, "ref0_width": 1280, "ref0_height": 704},
			words{"width": 704, "height": 1280, "ref0_width": 704, "ref0_height": 1280},
			true,
		},
	}
	for _, p := range families.Published() {
		m := p.Params.Build(arch.Options{})
		dims := func(w words) graph.Dims {
			all := maps.Clone(p.Workload)
			maps.Copy(all, w)
			d, err := m.Request(families.Workload(p.Params, all))
			if err != nil {
				t.Fatalf("%s: %v", p.Name, err)
			}
			return d
		}
		hasReferences := slices.ContainsFunc(m.Dims, func(d graph.Dim) bool { return d.Request == "ref0_width" })
		for _, c := range cases {
			if c.placed["ref0_width"] > 0 && !hasReferences || c.request["batch"] > 1 && m.HasCaches() {
				continue
			}
			placed, err := graph.Specialise(m, dims(c.placed), tensor.BF16)
			if err != nil {
				t.Fatalf("%s, %s: %v", p.Name, c.name, err)
			}
			got, err := placed.Within(dims(c.request))
			if c.fits != (err == nil) || !c.fits && !errors.Is(err, graph.ErrTooLarge) {
				t.Errorf("%s, %s: error %v, want it to fit: %v", p.Name, c.name, err, c.fits)
			}
			if err != nil {
				continue
			}
			for i, s := range got.Segments() {
				if bound := placed.Segments()[i].Arena; s.Arena > bound {
					t.Errorf("%s, %s: %s takes %v, the workload has %v", p.Name, c.name, s.Name, s.Arena, bound)
				}
			}
		}
	}
}
