// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

// The stages of a causal model keep caches between forwards. Another pipeline would refuse a forward, and
// its client would have to replay the cache, so forwards follow their cache (session affinity).

// maxTrackedCaches limits the caches that are remembered for one pipeline. Its stages hold fewer.
const maxTrackedCaches = 256

// cacheUse names a cache, and the run of its latest forward.
type cacheUse struct {
	id  string
	run *run
}

func (f *forward) usesCache(u cacheUse) bool { return u.id == f.cache }

// recordCacheUse records that a pipeline has the forward's cache, if it uses one.
func (c *Core) recordCacheUse(f *forward, p *plan) {
	if f.cache == "" {
		return
	}
	for _, other := range c.plans {
		other.caches = slices.DeleteFunc(other.caches, f.usesCache)
	}
	if len(p.caches) >= maxTrackedCaches {
		p.caches = slices.Delete(p.caches, 0, 1)
	}
	p.caches = append(p.caches, cacheUse{f.cache, f.run})
}

// cachePipeline returns the pipeline that has a forward's cache. It may be attaching again, because caches
// outlive sessions. The result is nil for a new cache, and if that pipeline has failed or was replaced.
func (c *Core) cachePipeline(f *forward) *plan {
	for _, p := range c.plans {
		if !slices.ContainsFunc(p.caches, f.usesCache) {
			continue
		}
		isAttaching := p.Epoch == c.newestEpoch() && !slices.ContainsFunc(p.links, func(l *link) bool { return l.state == down })
		if (slices.Contains(c.candidates, p) || isAttaching) && c.canTake(p, f) {
			return p
		}
	}
	return nil
}

// countCompetingCaches returns the caches of other open runs that a forward's cache might evict from a pipeline.
func (c *Core) countCompetingCaches(f *forward, p *plan) (n int) {
	for _, u := range p.caches {
		if u.run != f.run && slices.Contains(c.runs, u.run) {
			n++
		}
	}
	return n
}
