// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// cacheEntry holds the results of the step-invariant pieces for one conditioning and one span of
// tokens. Its layout has an offset for the head and for each block, followed by the total size.
type cacheEntry = stepcache.Entry[[]tensor.Bytes]

// planCache lays out the run's cache entries and selects the inputs that their key covers.
func (r *Run) planCache() (err error) {
	c := &r.member.cfg.Stage
	r.cacheLayout = make([]tensor.Bytes, 2, len(r.blocks)+2)
	if c.Head {
		r.cacheLayout[1] = graph.Aligned(r.sized.CachedBytes(-1))
		r.input, _ = graph.StepLayout(r.program)
		r.steady = graph.StepInvariants{graph.LoRAStrength: true}
	} else {
		r.input, err = graph.BoundaryLayout(r.program, c.FirstBlock)
		r.steady = r.member.steady
	}
	for i, b := range r.blocks {
		r.cacheLayout = append(r.cacheLayout, r.cacheLayout[i+1]+graph.Aligned(r.sized.CachedBytes(b.run)))
	}
	return err
}

// cacheFor returns the step-cache entry for a forward, and allocates one on a miss. It returns
// nil if the forward runs without the cache.
func (r *Run) cacheFor(f *Forward, own shares.Span) *cacheEntry {
	st, size := r.member.stage, r.cacheLayout[len(r.cacheLayout)-1]
	if r.items > 1 || size == 0 {
		return nil
	}
	digest := st.Digest(r.program, r.input, r.steady, &stage.Forward{Slot: f.Slot, Conditioning: f.Conditioning, Digest: f.Digest})
	key := stepcache.Key{Digest: digest, Tokens: own, RedundantKeys: f.RedundantKeys}
	if k := r.cache.Find(key); k != nil {
		return k
	}
	return r.cache.Add(key, r.cacheLayout, st.Keep(size))
}

// issueCached issues a step of block i. For a step-invariant step it reads or fills the step
// cache.
func (x *forward) issueCached(ctx context.Context, launch int, p *program, i int, at shares.Step, from, to int) error {
	if at.Kind != shares.Invariant || x.cached == nil {
		return x.issue(ctx, launch, p, i, from, to)
	}
	run, k := -1, x.cached
	if i != headBlock {
		run = x.blocks[i].run
	}
	copied := func(in bool) (ok bool) {
		var e engine.Event
		x.submit(func() {
			e, ok = k.Buffers[0].Copy(in, k.Layout[i+1], x.member.memory.late, x.member.reserved.Sizes[shares.Late], x.sized.CachedBytes(run), x.last.Event())
		})
		if ok {
			x.last = stage.Copied(e)
		}
		return ok
	}
	if k.Filled && copied(false) {
		for ; p != nil; p = p.next {
			x.res.spared += p.work
		}
		return x.issue(ctx, launch, nil, i, from, to)
	}
	if err := x.issue(ctx, launch, p, i, from, to); err != nil {
		return err
	}
	if !k.Filled && !copied(true) {
		k.Broken = true
	}
	return nil
}
