// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
)

// The blocks of a causal model have other shapes for each number of cached frames, until the cache is
// full. A run therefore exchanges its compiled graph between forwards. Its layouts, its constants and the
// content of its step cache do not depend on that number.

// maxIdlePasts bounds the additional compiled graphs that a causal stage keeps for the next video.
const maxIdlePasts = 32

// withDim returns a copy of dims with another value for one dimension.
func withDim(dims graph.Dims, name string, value int64) graph.Dims {
	dims = maps.Clone(dims)
	dims[name] = value
	return dims
}

// selectPast gives the run the graph that reads the given number of cached frames. None of the run's
// programs may be on the queue. After an error the run keeps its graph.
func (r *Run) selectPast(ctx context.Context, frames int64) error {
	if current, ok := r.program.Dims[graph.PastDim]; !ok || current == frames {
		return nil
	}
	st, key := r.stage, newDimsKey(withDim(r.dims, graph.PastDim, frames))
	g, isCached := st.idleGraphs.take(key)
	if !isCached {
		p, err := r.request.WithPast(frames)
		if err != nil {
			return err
		}
		other := &Run{stage: st, program: p}
		if err = other.compile(ctx); err == nil {
			err = other.checkScratch()
		}
		if err != nil {
			other.releaseGraph()
			return err
		}
		g = compiledGraph{program: p, launches: other.launches, programs: other.programs}
	}
	r.releaseGraph()
	r.program, r.launches, r.programs, r.splits, r.graphKey = g.program, g.launches, g.programs, g.splits, &key
	return nil
}

// adaptEntry lets the run's current graph use a step-cache entry that the graph of another past has laid
// out. It returns false if the two graphs cache different values.
func (r *Run) adaptEntry(ctx context.Context, k *cacheEntry) bool {
	l := &k.Layout
	if l.plan == r.splits {
		return true
	}
	split := r.compileSplits(ctx, r.splits, func(i int) bool { return l.split[i] != nil })
	if !slices.EqualFunc(split, l.split, cachesSameValues) {
		return false
	}
	l.plan, l.split, l.share = r.splits, split, r.remainingShare(split)
	return true
}

// cachesSameValues reports whether two splits of one launch, which may be nil, have the same
// step-invariant part.
func cachesSameValues(a, b *splitLaunch) bool {
	if a == nil || b == nil {
		return a == b
	}
	isResized := func(id graph.ValueID) bool { return !a.Once.Values[id].Shape.Equal(b.Once.Values[id].Shape) }
	return slices.Equal(a.Cached, b.Cached) && !slices.ContainsFunc(a.Once.Steps, func(s graph.Step) bool {
		return !s.Skipped && slices.ContainsFunc(s.Out, isResized)
	})
}
