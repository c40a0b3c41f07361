// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// cacheEntry holds the step-invariant values of one conditioning of a run.
type cacheEntry = stepcache.Entry[cacheLayout]

// cacheLayout says which launches use a cache entry, and where their values lie.
type cacheLayout struct {
	plan  *splitPlan     // that split belongs to
	split []*splitLaunch // by launch; nil for a launch that runs whole
	at    []tensor.Bytes // by launch: the offset of its values
	share float64        // of the stage's work that remains once the entry is filled
}

// errCacheEvicted ends a forward whose cache entry was evicted after earlier launches relied on
// it.
var errCacheEvicted = errors.New("the step cache was evicted")

// splitLaunch is a launch compiled in two parts: a step-invariant part that runs once, and the
// rest.
type splitLaunch struct {
	*graph.CachedSegment
	once, each engine.Program // each is nil where there is nothing left to do
}

// splitPlan says which launches of a run have a step-invariant part.
type splitPlan struct {
	steady   graph.StepInvariants // step-invariant inputs of the stage
	parts    *graph.StepCacheAnalysis
	whole    []bool         // by launch: the engine does not run it in parts, or not in the stage's memory
	all      []*splitLaunch // by launch, assuming enough cache memory
	any      bool
	compiled map[*graph.CachedSegment]*splitLaunch // nil: whole
}

// programs returns the compiled parts, some of which may be nil. k may be nil.
func (k *splitPlan) programs() (all []engine.Program) {
	if k == nil {
		return nil
	}
	for _, c := range k.compiled {
		if c != nil {
			all = append(all, c.once, c.each)
		}
	}
	return all
}

// planSplits splits the run's launches and compiles the parts.
func (r *Run) planSplits(ctx context.Context) {
	names, err := r.program.StepInvariants(r.stage.cfg.Head, r.stage.cfg.FirstBlock)
	if err != nil {
		return // there is such a stage
	}
	k := &splitPlan{steady: names, parts: names.AnalyseLaunches(r.launches, r.stage.cfg.Tail), whole: make([]bool, len(r.launches)), compiled: map[*graph.CachedSegment]*splitLaunch{}}
	k.all = r.compileSplits(ctx, k, func(int) bool { return true })
	k.any = slices.ContainsFunc(k.all, func(p *splitLaunch) bool { return p != nil })
	if ctx.Err() == nil {
		r.splits = k
	}
}

// compileSplits splits the launches that may allows. If a part cannot run, it starts again with
// that launch whole.
func (r *Run) compileSplits(ctx context.Context, k *splitPlan, may func(int) bool) []*splitLaunch {
	for {
		out, again := make([]*splitLaunch, len(r.launches)), false
		for i, p := range k.parts.Split(func(i int) bool { return !k.whole[i] && may(i) }) {
			if p == nil {
				continue
			}
			c, known := k.compiled[p]
			if !known {
				if c = r.compileSplit(ctx, p, r.programs[i]); c == nil && ctx.Err() != nil {
					return make([]*splitLaunch, len(r.launches)) // which says nothing of the parts
				}
				k.compiled[p] = c
			}
			if out[i] = c; c == nil {
				k.whole[i], again = true, true
			}
		}
		if !again {
			return out
		}
	}
}

// compileSplit compiles both parts of a launch. It returns nil if the launch must run whole.
func (r *Run) compileSplit(ctx context.Context, p *graph.CachedSegment, whole engine.Program) *splitLaunch {
	out := &splitLaunch{CachedSegment: p}
	for _, half := range []struct {
		of *graph.Segment
		to *engine.Program
	}{{p.Once, &out.once}, {p.Each, &out.each}} {
		if half.of == nil {
			continue
		}
		c, err := r.stage.session.Compile(ctx, half.of)
		if err != nil || c.Scratch() > r.stage.work.scratchBytes || c.PackedBytes() != whole.PackedBytes() {
			return nil
		}
		*half.to = c
	}
	return out
}

// cacheFor returns the step-cache entry for a forward, and allocates one on a miss. It returns
// nil if the forward runs without the cache.
func (r *Run) cacheFor(ctx context.Context, f Forward) (k *cacheEntry) {
	st := r.stage
	if f.Anew || f.Tap != nil || st.cfg.Recorded != nil {
		return nil
	}
	if r.splits == nil {
		r.planSplits(ctx)
	}
	if r.splits == nil || !r.splits.any {
		return nil
	}
	key := stepcache.Key{Digest: st.Digest(r.program, r.input, r.splits.steady, &f)}
	if k = r.cache.Find(key); k != nil {
		if r.adaptEntry(ctx, k) {
			return k
		}
		r.cache.Free()
	}
	st.cfg.Keeper.withSpareMemory(st, func(later tensor.Bytes) { k = r.addEntry(ctx, key, later) })
	return k
}

// addEntry allocates an entry for the launches that save the most work per byte. It leaves later
// bytes free for other stages, and returns nil if no launch fits.
func (r *Run) addEntry(ctx context.Context, key stepcache.Key, later tensor.Bytes) *cacheEntry {
	st := r.stage
	st.cache.Trim()
	l := cacheLayout{plan: r.splits, split: r.chooseSplits(ctx, st.spareBytes(later)), at: make([]tensor.Bytes, len(r.launches))}
	all := tensor.Bytes(0)
	for i, p := range l.split {
		if l.at[i] = all; p != nil {
			all += p.Bytes()
		}
	}
	if all == 0 {
		return nil
	}
	l.share = r.remainingShare(l.split)
	return r.cache.Add(key, l, st.cache.Allocate(all))
}

// remainingShare returns the fraction of the stage's work that the step cache does not save.
func (r *Run) remainingShare(split []*splitLaunch) float64 {
	work, saved := 0., 0.
	for i, p := range split {
		work += r.launches[i].Segment.Work()
		if p != nil {
			saved += p.Work
		}
	}
	return 1 - saved/work
}

// chooseSplits selects the launches whose cached values fit in free bytes, greedily by work saved
// per byte. The values of one launch may depend on whether the next is split.
func (r *Run) chooseSplits(ctx context.Context, free tensor.Bytes) []*splitLaunch {
	fits := func(all []*splitLaunch) bool {
		n := tensor.Bytes(0)
		for _, p := range all {
			if p != nil {
				n += p.Bytes()
			}
		}
		return n <= free
	}
	best := r.splits.all
	if fits(best) {
		return best
	}
	order := make([]int, 0, len(best))
	for i, p := range best {
		if p != nil {
			order = append(order, i)
		}
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(best[b].SavedPerByte(), best[a].SavedPerByte()) })
	best = make([]*splitLaunch, len(r.launches))
	chosen := make([]bool, len(r.launches))
	for _, i := range order {
		chosen[i] = true
		if with := r.compileSplits(ctx, r.splits, func(i int) bool { return chosen[i] }); fits(with) {
			best = with
		} else {
			chosen[i] = false
		}
	}
	return best
}

// usesCache reports whether launch i runs split, with entry k, which may be nil. After an
// eviction the forward continues with whole launches, unless earlier launches have skipped
// values that it would need. The caller holds the stage's mu.
func usesCache(k *cacheEntry, i int) (bool, error) {
	switch {
	case k == nil:
		return false, nil
	case k.Buffers[0].Memory() != nil:
		return k.Layout.split[i] != nil, nil
	case i == 0:
		k.Filled = false
	case k.Filled:
		return false, errCacheEvicted
	}
	return false, nil
}

// runSplit runs launch i in parts, and skips the step-invariant part if the entry is filled.
// bindings are those of the whole launch. The caller holds the stage's mu.
func (r *Run) runSplit(k *cacheEntry, i int, weights engine.Buffer, bindings []engine.Binding, after []engine.Event) (last engine.Event) {
	s, p, cached := r.stage.session, k.Layout.split[i], k.Buffers[0].Memory()
	var all []engine.Binding // kept values first: what else has their name is where they leave to
	at := k.Layout.at[i]
	for _, id := range p.Cached {
		v := &p.Once.Values[id]
		all = append(all, engine.Binding{Name: v.Name, Buffer: cached, Offset: at})
		at += graph.Aligned(v.Bytes)
	}
	own := len(all)
	all, last = append(all, bindings...), after[0] // where there is nothing to do
	if !k.Filled {
		last = s.Run(p.once, weights, 0, r.stage.work.scratch, all, after...)
		after = []engine.Event{last}
	}
	if p.each != nil {
		last = s.Run(p.each, weights, 0, r.stage.work.scratch, all, after...)
		after = []engine.Event{last}
	}
	for n, id := range p.Cached {
		if !slices.Contains(r.launches[i].Segment.Outputs, id) {
			continue
		}
		v := &p.Once.Values[id]
		to := all[own+slices.IndexFunc(all[own:], func(b engine.Binding) bool { return b.Name == v.Name })]
		last = s.Copy(to.Buffer, to.Offset, cached, all[n].Offset, v.Bytes, after...)
		after = []engine.Event{last}
	}
	return last
}
