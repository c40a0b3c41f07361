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
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// cacheEntry holds the step-invariant values of one conditioning of a run.
type cacheEntry = stepcache.Entry[cacheLayout]

// cacheLayout says which launches use a cache entry, and where their values lie.
type cacheLayout struct {
	parted []*parted      // by launch; nil for a launch that runs whole
	at     []tensor.Bytes // by launch: the offset of its values
	share  float64        // of the stage's work that remains once the entry is filled
}

// errGivenUp ends a forward that finds what it began with given up. What launches hand on
// is not whole then.
var errGivenUp = errors.New("what is kept was given up")

// parted is a launch in two, compiled.
type parted struct {
	*graph.Parted
	once, each engine.Program // each is nil where there is nothing left to do
}

// keepable is what of a run can be kept.
type keepable struct {
	steady   graph.Steady // where the stage begins
	parts    *graph.Parts
	whole    []bool    // by launch: the engine does not run it in parts, or not in the stage's memory
	all      []*parted // by launch, with memory for everything
	any      bool
	compiled map[*graph.Parted]*parted // nil: whole
}

// part parts the launches of a run and compiles the parts.
func (r *Run) part(ctx context.Context) {
	names, err := r.program.Steady(r.stage.cfg.Head, r.stage.cfg.FirstBlock)
	if err != nil {
		return // there is such a stage
	}
	k := &keepable{steady: names, parts: names.Parts(r.launches, r.stage.cfg.Tail), whole: make([]bool, len(r.launches)), compiled: map[*graph.Parted]*parted{}}
	k.all = r.compileParted(ctx, k, func(int) bool { return true })
	k.any = slices.ContainsFunc(k.all, func(p *parted) bool { return p != nil })
	if ctx.Err() == nil {
		r.keepable = k
	}
}

// compileParted parts the launches that may be. Where a part is not run, all is parted anew
// with that launch whole.
func (r *Run) compileParted(ctx context.Context, k *keepable, may func(int) bool) []*parted {
	for {
		out, again := make([]*parted, len(r.launches)), false
		for i, p := range k.parts.Of(func(i int) bool { return !k.whole[i] && may(i) }) {
			if p == nil {
				continue
			}
			c, known := k.compiled[p]
			if !known {
				if c = r.compileParts(ctx, p, r.programs[i]); c == nil && ctx.Err() != nil {
					return make([]*parted, len(r.launches)) // which says nothing of the parts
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

// compileParts is nil for what stays whole.
func (r *Run) compileParts(ctx context.Context, p *graph.Parted, whole engine.Program) *parted {
	out := &parted{Parted: p}
	for _, half := range []struct {
		of *graph.Segment
		to *engine.Program
	}{{p.Once, &out.once}, {p.Each, &out.each}} {
		if half.of == nil {
			continue
		}
		c, err := r.stage.session.Compile(ctx, half.of)
		if err != nil || c.Scratch() > r.stage.work.room || c.PackedBytes() != whole.PackedBytes() {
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
	if f.Anew || f.Tap != nil {
		return nil
	}
	if r.keepable == nil {
		r.part(ctx)
	}
	if r.keepable == nil || !r.keepable.any {
		return nil
	}
	key := stepcache.Key{Digest: st.Digest(r.program, r.input, r.keepable.steady, &f)}
	if k = r.cache.Find(key); k != nil {
		return k
	}
	st.cfg.Keeper.keep(st, func(later tensor.Bytes) { k = r.addEntry(ctx, key, later) })
	return k
}

// addEntry allocates an entry for the launches that save the most work per byte. It leaves later
// bytes free for other stages, and returns nil if no launch fits.
func (r *Run) addEntry(ctx context.Context, key stepcache.Key, later tensor.Bytes) *cacheEntry {
	st := r.stage
	st.cache.Trim()
	l := cacheLayout{parted: r.choose(ctx, st.unneeded(later)), at: make([]tensor.Bytes, len(r.launches))}
	all, work, saved := tensor.Bytes(0), 0., 0.
	for i, p := range l.parted {
		work += r.launches[i].Segment.Work()
		if l.at[i] = all; p != nil {
			all += p.Bytes()
			saved += p.Work
		}
	}
	if all == 0 {
		return nil
	}
	l.share = 1 - saved/work
	return r.cache.Add(key, l, st.cache.Allocate(all))
}

// choose parts the launches that there is room for. What one keeps may depend on whether
// the next one does.
func (r *Run) choose(ctx context.Context, free tensor.Bytes) []*parted {
	fits := func(all []*parted) bool {
		n := tensor.Bytes(0)
		for _, p := range all {
			if p != nil {
				n += p.Bytes()
			}
		}
		return n <= free
	}
	best := r.keepable.all
	if fits(best) {
		return best
	}
	order := make([]int, 0, len(best))
	for i, p := range best {
		if p != nil {
			order = append(order, i)
		}
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(best[b].Worth(), best[a].Worth()) })
	best = make([]*parted, len(r.launches))
	chosen := make([]bool, len(r.launches))
	for _, i := range order {
		chosen[i] = true
		if with := r.compileParted(ctx, r.keepable, func(i int) bool { return chosen[i] }); fits(with) {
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
		return k.Layout.parted[i] != nil, nil
	case i == 0:
		k.Filled = false
	case k.Filled:
		return false, errGivenUp
	}
	return false, nil
}

// runParted runs launch i by its parts, the first only where its values are not there
// yet. bindings are those of the whole. The stage's mu is held.
func (r *Run) runParted(k *cacheEntry, i int, weights engine.Buffer, bindings []engine.Binding, after []engine.Event) (last engine.Event) {
	s, p, cached := r.stage.session, k.Layout.parted[i], k.Buffers[0].Memory()
	var all []engine.Binding // kept values first: what else has their name is where they leave to
	at := k.Layout.at[i]
	for _, id := range p.Kept {
		v := &p.Once.Values[id]
		all = append(all, engine.Binding{Name: v.Name, Buffer: cached, Offset: at})
		at += footprint.Aligned(v.Bytes)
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
	for n, id := range p.Kept {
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
