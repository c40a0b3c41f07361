// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"math"
	"slices"
)

// A selection of sequence-parallel groups is searched only if it may beat the best plan so far, and even a few
// nodes give thousands of selections. A greedy heuristic orders them. It ignores the order of the hosts and
// treats all blocks as equal.

// rankSelections returns the selections that may beat the best plan so far. If there are more than can be
// searched, they are sorted by their heuristic estimate.
func (f *searchSpace) rankSelections(c groupCandidates, all []selection, maximum int, better func(selection) bool) []selection {
	out := slices.DeleteFunc(slices.Clone(all), func(s selection) bool { return !better(s) })
	if len(out) <= maximum {
		return out
	}
	singles := map[int][]float64{}
	if f.problem.Constraints.Split != SplitTokens {
		for _, i := range f.usableNodes() {
			singles[i] = f.nodeMarginalCosts(i)
		}
	}
	for i := range out {
		out[i].estimate = f.estimateStep(c, out[i], singles)
	}
	slices.SortStableFunc(out, func(a, b selection) int { return cmp.Compare(a.estimate, b.estimate) })
	return out
}

// estimateStep estimates the step time, in seconds, of a selection of groups and the remaining nodes. It
// greedily gives each block to the host with the lowest marginal cost.
func (f *searchSpace) estimateStep(c groupCandidates, s selection, singles map[int][]float64) float64 {
	var taken []int
	var hosts [][]float64
	for _, of := range s.groups {
		nodes := c.nodes(of, taken)
		taken = append(taken, nodes...)
		t := f.cachedGroup(nodes)
		if t.marginalCosts == nil {
			f.groupEngine(t)
			t.marginalCosts = f.marginalCosts(t.distinctMembers)
		}
		hosts = append(hosts, t.marginalCosts)
	}
	for _, i := range f.usableNodes() {
		if own := singles[i]; own != nil && !slices.Contains(taken, i) {
			hosts = append(hosts, own)
		}
	}
	seconds, next := 0.0, make([]int, len(hosts))
	for range f.model.Blocks() {
		minimum, at := math.Inf(1), 0
		for i, h := range hosts {
			if n := next[i]; n < len(h) && h[n] < minimum {
				minimum, at = h[n], i
			}
		}
		next[at]++
		if seconds += minimum; math.IsInf(seconds, 1) {
			break
		}
	}
	return seconds
}

// marginalCosts returns the seconds that each further block adds to a stage with these member engines: its
// compute time, or the time to stream its weights if that is longer.
func (f *searchSpace) marginalCosts(engines []*engine) []float64 {
	count := f.model.Blocks()
	out := make([]float64, count)
	weights := float64(f.model.Weights()) / float64(count)
	for _, e := range engines {
		each := 0.0
		for r, t := range e.blocks(f.model) {
			each += t * float64(f.model.realRuns()[r].Count) / float64(count)
		}
		own := weights / float64(e.degree)
		for n := range out {
			seconds := float64(n+1) * each
			if over := float64(n+1)*own - float64(e.available); over > 0 {
				if e.strict {
					seconds = math.Inf(1)
				} else {
					seconds = max(seconds, copySeconds(e.sources, Bytes(over)))
				}
			}
			out[n] = max(out[n], seconds)
		}
	}
	for n := count - 1; n > 0; n-- {
		if !math.IsInf(out[n], 1) {
			out[n] -= out[n-1]
		}
	}
	return out
}

// nodeMarginalCosts returns the marginal costs of a single node, in the configuration that is fastest for one
// block.
func (f *searchSpace) nodeMarginalCosts(i int) []float64 {
	var best []float64
	for _, w := range f.table(i, f.model.maxBoundary()).configs {
		if len(w.engines) > 1 {
			continue
		}
		if own := f.marginalCosts(w.engines); best == nil || own[0] < best[0] {
			best = own
		}
	}
	return best
}
