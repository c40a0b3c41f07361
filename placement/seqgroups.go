// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
)

// A sequence-parallel group enters the search as one host that replaces its nodes. No plan runs a block faster
// than the fastest group, so the search ends if that group holds the whole model. Otherwise it runs once for
// each selection of groups that may still be better.

// The sizes of groups, and of how many kinds of nodes every composition is one.
const (
	leastTeam    = 2
	maxGroupSize = 4
	fewKinds     = 8
)

// groupCandidates holds the sequence-parallel groups that a search space can form.
type groupCandidates struct {
	kinds      [][]int     // usable nodes that may be members, those that are alike in one list; the fastest first
	groups     []*seqGroup // one of each composition, the fastest first
	exhaustive bool        // no composition was left out
}

// memberKinds sorts the usable nodes that can be members by their kind.
func (f *searchSpace) memberKinds() [][]int {
	index := map[string]int{}
	var out [][]int
	for _, i := range f.usableNodes() {
		if !f.nodes[i].Member {
			continue
		}
		l := f.nodes[i].Link
		key := fmt.Sprintf("%s@%v %v %s %t %t", f.keys[i], l.BytesPerSecond, l.Latency, f.nodes[i].Host, f.nodes[i].Wide, f.nodes[i].HasClient)
		if c := f.quotas[i]; c != nil {
			key += fmt.Sprint(" ", int64(c[0].bytes))
		}
		if len(f.pairs)+len(f.racks) > 0 { // it matters which of them it is
			key = fmt.Sprint(i)
		}
		at, ok := index[key]
		if !ok {
			at = len(out)
			index[key] = at
			out = append(out, nil)
		}
		out[at] = append(out[at], i)
	}
	speed := func(kind []int) float64 {
		d, rate := f.memberDevice(kind[0], 1)
		if d == nil {
			return math.Inf(1)
		}
		return f.mean(d, rate).compute
	}
	slices.SortStableFunc(out, func(a, b []int) int { return cmp.Compare(speed(a), speed(b)) })
	return out
}

// findGroups lists the candidate groups. With few kinds of nodes it lists every composition. With many, it
// lists the groups of one kind and those of the fastest nodes.
func (f *searchSpace) findGroups() groupCandidates {
	out, forced := groupCandidates{exhaustive: true}, f.problem.Constraints.Split == SplitTokens
	if !f.model.divisible() {
		return out
	}
	out.kinds = f.memberKinds()
	out.exhaustive = len(out.kinds) <= fewKinds
	most := maxGroupSize
	if limit := f.problem.Constraints.MaxNodes; limit > 0 {
		most = min(most, limit)
	}
	var choose func(of []int)
	choose = func(of []int) {
		if len(of) >= leastTeam {
			if t := f.cachedGroup(out.nodes(of, nil)); t != nil && t.worthy() && (forced || !f.leaderSuffices(t)) {
				t.of = slices.Clone(of)
				out.groups = append(out.groups, t)
			}
		}
		if len(of) == most {
			return
		}
		from, to := 0, len(out.kinds)
		if len(of) > 0 {
			from = of[len(of)-1]
			if to = min(to, fewKinds); of[0] == from {
				to = max(to, from+1)
			}
		}
		for k := from; k < to; k++ {
			if next := append(slices.Clone(of), k); out.nodes(next, nil) != nil {
				choose(next)
			}
		}
	}
	choose(nil)
	slices.SortStableFunc(out.groups, func(a, b *seqGroup) int { return cmp.Compare(a.seconds, b.seconds) })
	return out
}

// leaderSuffices reports whether a group's leader is as fast without the other members.
func (f *searchSpace) leaderSuffices(t *seqGroup) bool {
	room := t.devices[0].available(f.problem.Constraints)
	return slices.ContainsFunc(f.table(t.nodes[0], f.model.maxBoundary()).configs, func(w nodeConfig) bool {
		if len(w.engines) > 1 || w.engines[0].available < room {
			return false
		}
		for r, alone := range w.engines[0].blocks(f.model) {
			if alone > t.blocks[r] {
				return false
			}
		}
		return true
	})
}

// nodes are the first of these kinds that are not taken; nil where there are not so many.
func (c *groupCandidates) nodes(of []int, taken []int) []int {
	var out []int
	for _, k := range of {
		at := slices.IndexFunc(c.kinds[k], func(i int) bool { return !slices.Contains(out, i) && !slices.Contains(taken, i) })
		if at < 0 {
			return nil
		}
		out = append(out, c.kinds[k][at])
	}
	return out
}

// fastestGroup returns the group of these nodes with the faster exchange, or nil if they cannot form a group.
func (f *searchSpace) fastestGroup(nodes []int) *seqGroup {
	if f.model.isCoded() {
		return f.newSeqGroup(nodes, ExchangeState)
	}
	var best *seqGroup
	for _, by := range []Exchange{ExchangeRows, ExchangeHeads} {
		if only := f.problem.Constraints.Exchange; only != "" && only != by {
			continue
		}
		if best != nil && !best.waits {
			break
		}
		if t := f.newSeqGroup(nodes, by); t != nil && t.beats(best) {
			best = t
		}
	}
	return best
}

// seqParallelPipeline is like pipeline, but allows sequence-parallel groups.
func (f *searchSpace) seqParallelPipeline(m mode) ([]stagePart, float64, error) {
	c, forced := f.findGroups(), f.problem.Constraints.Split == SplitTokens
	b := &incumbent{f: f, mode: m, value: math.Inf(1)}
	low := f.lowerBoundOf(c, forced)
	f.tryWholeModelOnGroups(c, b)
	if !forced {
		b.take(f.bestSingleNode(m))
	}
	split := low.multiHost(m, low.blocks) // plans over several hosts
	if b.value <= split*(1+proof) || split >= m.ceiling() {
		return b.list, min(b.value, split), nil
	}
	bound := math.Inf(1)
	if !forced {
		list, lower, err := f.layerPipeline(b.tightenedMode())
		if err != nil {
			return nil, 0, err
		}
		b.take(list)
		bound = lower
	}
	lower, err := f.searchHybrid(c, b, low)
	return b.list, min(b.value, bound, lower), err
}

// tryWholeModelOnGroups tries the whole model on each group that may beat the best plan.
func (f *searchSpace) tryWholeModelOnGroups(c groupCandidates, b *incumbent) {
	s := shapeOf(f.model)
	for _, t := range c.groups {
		if t.seconds >= b.value {
			break
		}
		b.take([]stagePart{{f.groupEngine(t), s.n1, s.n2}})
	}
}

// incumbent holds the best pipeline found so far for a mode.
type incumbent struct {
	f      *searchSpace
	mode   mode
	list   []stagePart
	value  float64
	charge func([]stagePart) []stagePart // what becomes of a pipeline before it is compared; may be nil
}

func (b *incumbent) take(list []stagePart) {
	if list != nil && b.charge != nil {
		list = b.charge(list)
	}
	if list == nil {
		return
	}
	p, misfit := b.f.price(list)
	if misfit != nil {
		return
	}
	if v := b.mode.of(p.s, p.x); v < b.value*strict {
		b.list, b.value = list, v
	}
}

// tightenedMode returns the mode in which only pipelines better than the incumbent need to be found.
func (b *incumbent) tightenedMode() mode {
	m := b.mode
	if !math.IsInf(b.value, 1) && (m.beat == 0 || b.value < m.beat) {
		m.beat = b.value
	}
	return m
}
