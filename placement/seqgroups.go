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

// A group has minGroupSize to maxGroupSize members. With up to fewKinds kinds of nodes, every composition is tried.
const (
	minGroupSize = 2
	maxGroupSize = 4
	fewKinds     = 8
)

// groupCandidates holds the sequence-parallel groups that a search space can form.
type groupCandidates struct {
	kinds      [][]int     // possible members, with one list per kind of equivalent nodes, fastest first
	groups     []*seqGroup // one per composition, fastest first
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
		key := fmt.Sprintf("%s@%v %v %s %t", f.keys[i], l.BytesPerSecond, l.Latency, f.nodes[i].Host, f.nodes[i].HasClient)
		if c := f.quotas[i]; c != nil {
			key += fmt.Sprint(" ", int64(c[0].bytes))
		}
		if len(f.pairs)+len(f.racks) > 0 { // links differ, so no two nodes are equivalent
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
// lists those within each pool of [searchSpace.listKindPools].
func (f *searchSpace) findGroups() groupCandidates {
	out, forced := groupCandidates{exhaustive: true}, f.problem.Constraints.Split == SplitTokens
	if !f.model.divisible() {
		return out
	}
	out.kinds = f.memberKinds()
	out.exhaustive = len(out.kinds) <= fewKinds
	maximum := maxGroupSize
	if limit := f.problem.Constraints.MaxNodes; limit > 0 {
		maximum = min(maximum, limit)
	}
	tried := map[[maxGroupSize + 1]int]bool{} // by size and kinds
	var choose func(of, pool []int)
	choose = func(of, pool []int) {
		key := [maxGroupSize + 1]int{len(of)}
		copy(key[1:], of)
		if len(of) >= minGroupSize && !tried[key] {
			tried[key] = true
			if t := f.cachedGroup(out.nodes(of, nil)); t != nil && t.worthy() && (forced || !f.leaderSuffices(t)) {
				t.of = slices.Clone(of)
				out.groups = append(out.groups, t)
			}
		}
		if len(of) == maximum {
			return
		}
		for at, k := range pool {
			if next := append(slices.Clone(of), k); out.nodes(next, nil) != nil {
				choose(next, pool[at:])
			}
		}
	}
	for _, pool := range f.listKindPools(out.kinds) {
		choose(nil, pool)
	}
	slices.SortStableFunc(out.groups, func(a, b *seqGroup) int { return cmp.Compare(a.seconds, b.seconds) })
	return out
}

// listKindPools returns the sets of kinds that may form groups, as sorted indices. With many kinds, these are the
// fastest kinds, the fastest ones including their exchange, and the fastest ones of each machine. Further fast nodes
// on slow links therefore displace no group that has a fast link.
func (f *searchSpace) listKindPools(kinds [][]int) [][]int {
	all := make([]int, len(kinds))
	for k := range all {
		all[k] = k
	}
	if len(kinds) <= fewKinds {
		return [][]int{all}
	}
	seconds, exchanged := make([]float64, len(kinds)), f.model.meanTraffic().kv
	var machines [][]int
	index := map[NodeID]int{}
	for k, kind := range kinds {
		n := &f.nodes[kind[0]]
		seconds[k] = math.Inf(1)
		if d, rate := f.memberDevice(kind[0], 1); d != nil {
			seconds[k] = f.mean(d, rate).compute + exchanged/n.Link.BytesPerSecond
		}
		at, ok := index[n.machine()]
		if !ok {
			at = len(machines)
			index[n.machine()], machines = at, append(machines, nil)
		}
		if len(machines[at]) == maxGroupSize { // it can still form a group with nodes of its own kind
			machines = append(machines, []int{k})
			continue
		}
		machines[at] = append(machines[at], k)
	}
	connected := slices.SortedStableFunc(slices.Values(all), func(a, b int) int { return cmp.Compare(seconds[a], seconds[b]) })[:fewKinds]
	slices.Sort(connected)
	return slices.Concat([][]int{all[:fewKinds]}, machines, [][]int{connected})
}

// leaderSuffices reports whether a group's leader is as fast without the other members.
func (f *searchSpace) leaderSuffices(t *seqGroup) bool {
	space := t.devices[0].available(f.problem.Constraints)
	return slices.ContainsFunc(f.table(t.nodes[0], f.model.maxBoundary()).configs, func(w nodeConfig) bool {
		if len(w.engines) > 1 || w.engines[0].available < space {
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

// nodes returns the first node that is not taken for each kind in of, or nil if there are too few.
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
	split := low.multiHost(m, low.blocks) // lower bound on plans with several hosts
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
	charge func([]stagePart) []stagePart // transforms a pipeline before it is compared; may be nil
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
