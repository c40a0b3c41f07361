// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"maps"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// fusedNorms returns, for each norm that a segment computes, whether it is fused.
func fusedNorms(s *graph.Segment) map[string]bool {
	out := map[string]bool{}
	if s == nil {
		return out
	}
	for i := range s.Steps {
		if st := &s.Steps[i]; !st.Skipped && !st.View && (st.Op == graph.OpLayerNorm || st.Op == graph.OpRMSNorm) {
			_, consumers := findFusion(s, i)
			name, _, _ := strings.Cut(s.Values[st.Out[0]].Name, "#")
			out[name] = len(consumers) > 0
		}
	}
	return out
}

// Every published model fuses the same norms on one device, in the pieces of sequence parallelism,
// and in the parts of the step cache.
func TestFusionDoesNotDependOnTheCut(t *testing.T) {
	for _, published := range families.Published() {
		if published.Params.Build(arch.Options{}).HasCaches() {
			continue // their blocks are never partitioned
		}
		t.Run(published.Name, func(t *testing.T) {
			m := published.Params.Build(arch.Options{})
			words := map[string]int64{"width": 512, "height": 512}
			for _, d := range m.Dims {
				if d.Request == "frames" {
					words["frames"] = 25
				}
			}
			dims, err := m.Request(families.Workload(published.Params, words))
			if err != nil {
				t.Fatal(err)
			}
			p, err := graph.Specialise(m, dims, tensor.BF16)
			if err != nil {
				t.Fatal(err)
			}
			compared := 0
			compare := func(whole, part *graph.Segment) {
				want := fusedNorms(whole)
				for name, isFused := range fusedNorms(part) {
					if compared++; isFused != want[name] {
						t.Errorf("%s in %s: fused is %v, but %v in the whole", name, part.Name, isFused, want[name])
					}
				}
			}
			compareCachedParts(t, p, compare)
			comparePieces(t, p, compare)
			if compared == 0 {
				t.Error("no norm was compared")
			}
			if published.Name == "flux1-dev" {
				got := fusedNorms(p.Runs[1].Block)
				if maps.DeleteFunc(got, func(_ string, isFused bool) bool { return !isFused }); len(got) != 3 {
					t.Errorf("a single block fuses %v, want its layer norm and the norms of q and k", got)
				}
			}
		})
	}
}

func compareCachedParts(t *testing.T, p *graph.Program, compare func(whole, part *graph.Segment)) {
	t.Helper()
	launches, err := p.Stage(0, p.Model.Blocks(), true, true)
	if err != nil {
		t.Fatal(err)
	}
	steady, err := p.StepInvariants(true, 0)
	if err != nil {
		t.Fatal(err)
	}
	seen := map[*graph.CachedSegment]bool{nil: true}
	for i, parted := range steady.AnalyseLaunches(launches, true).Split(func(int) bool { return true }) {
		if !seen[parted] {
			seen[parted] = true
			compare(launches[i].Segment, parted.Once)
			compare(launches[i].Segment, parted.Each)
		}
	}
}

func comparePieces(t *testing.T, p *graph.Program, compare func(whole, part *graph.Segment)) {
	t.Helper()
	cut, err := shares.New(p, 2)
	if err != nil {
		t.Fatal(err)
	}
	sized, err := cut.At(p)
	if err != nil {
		t.Fatal(err)
	}
	check := func(whole *graph.Segment) func(*shares.Piece, error) {
		return func(piece *shares.Piece, err error) {
			if err != nil {
				t.Fatal(err)
			}
			if piece != nil {
				compare(whole, piece.Segment)
			}
		}
	}
	n := sized.Tokens
	for _, own := range []shares.Span{{End: 7}, {First: 7, End: n - 9}, {First: n - 9, End: n}} {
		for _, at := range sized.HeadSteps() {
			check(p.Head)(sized.Head(at, own))
		}
		if tail, err := sized.Tail(); err == nil { // Otherwise the leader computes the whole tail.
			check(p.Tail)(tail.Piece(own))
		}
		for run := range p.Runs {
			check(p.Runs[run].Entry)(sized.Entry(run, own))
			steps, _ := sized.Steps(run)
			for _, at := range steps {
				check(p.Runs[run].Block)(sized.Piece(run, at, 0, own))
			}
		}
	}
}
