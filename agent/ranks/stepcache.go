// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ranks

import (
	"context"

	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// cacheEntry holds the step-invariant values of one conditioning, in one buffer for each rank.
// Its layout has the offset of each part.
type cacheEntry = stepcache.Entry[[]tensor.Bytes]

// planCache lays out the run's cache entries and computes the work that they save.
func (r *Run) planCache() {
	all, still := 0., 0.
	r.cacheLayout = make([]tensor.Bytes, len(r.parts))
	for i := range r.parts {
		if l := r.parts[i].Of(0); l != nil {
			work := l.Segment.Work()
			if all += work; r.parts[i].Invariant {
				still += work
			}
		}
		if r.cacheLayout[i] = r.cacheBytes; r.endsInvariant(i) {
			r.cacheBytes += graph.Aligned(r.parts[i].CachedBytes)
		}
	}
	r.share = 1 - still/all
}

// cacheFor returns the step-cache entry for a forward, and allocates one on a miss. It returns
// nil if the forward runs without the cache.
func (r *Run) cacheFor(f *stage.Forward) *cacheEntry {
	if f.Anew || r.cacheBytes == 0 {
		return nil
	}
	key := stepcache.Key{Digest: r.group.stages[0].Digest(r.program, r.input, r.steady, f)}
	if k := r.cache.Find(key); k != nil || r.cacheFull {
		return k
	}
	buffers := make([]*stepcache.Buffer, len(r.group.stages))
	for i, st := range r.group.stages {
		if buffers[i] = st.Keep(r.cacheBytes); buffers[i] == nil {
			r.cacheFull = true // the other ranks evict theirs when they need the memory
			return nil
		}
	}
	return r.cache.Add(key, r.cacheLayout, buffers...)
}

// endsInvariant reports whether part i is the last step-invariant part of its block.
func (r *Run) endsInvariant(i int) bool {
	return r.parts[i].Invariant && !r.parts[i+1].Invariant
}

// runInvariant runs the step-invariant parts from i on, or reads their results from the step
// cache. It returns the next part.
func (x *forward) runInvariant(ctx context.Context, i int, part func(int) error) (next int, err error) {
	last := i
	for !x.endsInvariant(last) {
		last++
	}
	for range x.copies { // what is brought may lie where others read
		if err := x.awaitCopies(ctx); err != nil {
			return i, err
		}
	}
	if k := x.cached; k != nil && k.Filled && x.copyCached(last, false) {
		for ; i <= last; i++ {
			if err := x.skipPart(ctx, i); err != nil {
				return i, err
			}
		}
		return i, nil
	}
	for ; i <= last; i++ {
		if err := part(i); err != nil {
			return i, err
		}
	}
	if x.cached != nil && (x.cached.Filled || !x.copyCached(last, true)) {
		x.cached.Broken = true
	}
	return i, nil
}

// copyCached copies the results of part i into the step cache, or out of it if in is false.
func (x *forward) copyCached(i int, in bool) bool {
	for _, k := range x.ranks {
		e, ok := x.cached.Buffers[k.number].Copy(in, x.cached.Layout[i], x.group.between[k.number], 0, x.parts[i].CachedBytes, k.last.Event())
		if !ok {
			return false
		}
		k.last = stage.Copied(e)
	}
	return true
}
