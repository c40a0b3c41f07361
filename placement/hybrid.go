// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
)

// This file computes lower bounds for plans with sequence-parallel groups, and finds hybrid plans that combine
// such groups with pipeline parallelism.

// lowerBound holds lower bounds that apply to every plan, whichever groups and nodes it uses.
type lowerBound struct {
	model  Model
	alone  []float64 // minimum seconds of a block of each run, without groups
	blocks []float64 // the same with groups
	ends   float64   // head, tail and the endpoint's hops
	hop    float64   // between two hosts
	busy   float64   // time of the busiest stage
}

// multiHost returns the lower bound for plans over two or more hosts whose blocks take this long.
func (l *lowerBound) multiHost(of mode, blocks []float64) float64 {
	t := l.ends + l.hop
	for r, run := range l.model.realRuns() {
		t += float64(run.Count) * blocks[r]
	}
	return of.of(t, l.busy) * (1 - proof)
}

// lowerBoundOf bounds the plans of these groups and, unless groups are required, of single nodes.
func (f *searchSpace) lowerBoundOf(c groupCandidates, forced bool) *lowerBound {
	runs := f.model.realRuns()
	l := &lowerBound{model: f.model, alone: slices.Repeat([]float64{math.Inf(1)}, len(runs)), hop: math.Inf(1)}
	if !forced {
		l.alone = f.minBlockSeconds()
	}
	l.blocks = slices.Clone(l.alone)
	for _, t := range c.groups {
		for r := range runs {
			l.blocks[r] = min(l.blocks[r], t.blocks[r])
		}
	}
	head, tail, in, out := math.Inf(1), math.Inf(1), math.Inf(1), math.Inf(1)
	low, _ := f.model.boundaryRange()
	usable := f.usableNodes()
	for _, i := range usable {
		link := f.endpointLinks[i]
		in, out, l.hop = min(in, hopCost(f.model.Input, link)), min(out, hopCost(f.model.Output, link)), min(l.hop, hopCost(low, f.nodes[i].Link))
		for _, d := range f.nodes[i].computing(f.model) {
			rate, _ := d.rate(f.model.ComputeDType, f.model.Tokens)
			head, tail = min(head, partSeconds(f.model.Head, d, rate).compute), min(tail, partSeconds(f.model.Tail, d, rate).compute)
		}
	}
	if len(f.pairs) > 0 { // a measured link may be faster than both ends
		l.hop = 0
	}
	if !c.exhaustive {
		l.hop = 0 // a group that was not listed might need no hop
		for r, t := range f.idealGroupSeconds(c) {
			l.blocks[r] = min(l.blocks[r], t)
		}
	}
	l.ends, l.busy = head+tail+in+out, 1/f.speeds(usable).combinedRate(runs, l.blocks)
	return l
}

// idealGroupSeconds returns the seconds of a block of each run in an ideal group: every device is as fast as
// the fastest, and every link as good as the best.
func (f *searchSpace) idealGroupSeconds(c groupCandidates) []float64 {
	runs := f.model.realRuns()
	out := slices.Repeat([]float64{math.Inf(1)}, len(runs))
	for n := minGroupSize; n <= maxGroupSize; n++ {
		best := port{0, math.Inf(1)}
		loads := slices.Repeat([]load{{math.Inf(1), math.Inf(1), math.Inf(1), 0}}, len(runs)) // here, compute excludes attention
		ends := 1.0
		for _, kind := range c.kinds {
			i := &f.nodes[kind[0]]
			best = port{max(best.rate, i.Link.BytesPerSecond, i.Bus), min(best.latency, i.Link.Latency)}
			if i.Host != "" {
				best.latency = min(best.latency, i.PeerLatency)
			}
			d, rate := f.memberDevice(kind[0], n)
			if d == nil {
				continue
			}
			ends = max(ends, tailChunks(d.NumericsClass(f.model.ComputeDType, 1)))
			for r, run := range runs {
				at := loadOf(run.Block, d, rate)
				loads[r] = load{min(loads[r].compute, at.compute-at.attention), min(loads[r].attention, at.attention), min(loads[r].read, at.read), 0}
			}
		}
		for r, run := range runs {
			l := loads[r]
			l.compute += l.attention
			out[r] = min(out[r], f.identicalGroupSeconds(n, l, f.minTraffic(trafficOf(run.Block)), best, ends))
		}
	}
	return out
}

// identicalGroupSeconds returns the time of a block on n identical devices with the best exchange.
func (f *searchSpace) identicalGroupSeconds(n int, l load, of traffic, p port, chunks float64) float64 {
	if f.model.isCoded() { // a lower bound suffices
		return max(l.compute/float64(n), l.read)
	}
	loads := slices.Repeat([]load{l}, n)
	time := func(t *seqGroup) float64 {
		t.nodes, t.ports = make([]int, n), slices.Repeat([]port{p}, n)
		lines := make([][]line, n)
		for i := range lines {
			lines[i] = t.lines(nil, i, l, of, chunks)
		}
		maximum := 0.0
		for i, share := range balanceShares(lines) {
			maximum = max(maximum, longest(lines[i], share))
		}
		return maximum
	}
	best := time(&seqGroup{exchange: ExchangeRows})
	if f.model.Heads < n {
		return best
	}
	for count := range f.model.Heads + 1 {
		best = min(best, time(&seqGroup{exchange: ExchangeHeads, heads: assignHeads(f.model.Heads, 0, count, loads)}))
	}
	return best
}

// speeds has the blocks per second of each node. Index 0 is for a node alone, with all its devices. Index n is for
// a member of a group of n+1.
type speeds [maxGroupSize][][]float64 // by run, then node

func (f *searchSpace) speeds(nodes []int) *speeds {
	runs := f.model.realRuns()
	s := &speeds{}
	for n := range s {
		s[n] = make([][]float64, len(runs))
		for r, run := range runs {
			for _, i := range nodes {
				sum, best := 0.0, 0.0
				for _, d := range f.nodes[i].computing(f.model) {
					rate, _ := d.rate(f.model.ComputeDType, f.model.Tokens/float64(n+1))
					v := 1 / partSeconds(run.Block, d, rate).compute
					sum, best = sum+v, max(best, v)
				}
				if n == 0 {
					best = sum
				}
				s[n][r] = append(s[n][r], best)
			}
		}
	}
	return s
}

// combinedRate returns how many times a second all nodes together could run the whole model, if each ran the
// blocks that suit it best.
func (s *speeds) combinedRate(runs []Run, blocks []float64) float64 {
	total, rate := 0.0, 0.0
	for r, run := range runs {
		total += float64(run.Count) * blocks[r]
	}
	for i := range s[0][0] {
		best := 0.0
		for n := range s {
			for r := range runs {
				best = max(best, blocks[r]/total*s[n][r][i])
			}
		}
		rate += best
	}
	return rate
}

// blocks returns the compute seconds of a block of each of the model's real runs.
func (e *engine) blocks(m Model) []float64 {
	if m.fold == nil {
		return []float64{e.runs[0].compute, e.runs[1].compute}[2-len(m.Runs):]
	}
	var out []float64
	at := 0
	for _, r := range m.fold.runs {
		out = append(out, e.kinds[m.fold.of[at]].compute)
		at += r.Count
	}
	return out
}

// minBlockSeconds returns the seconds of a block of each run on the fastest node or island.
func (f *searchSpace) minBlockSeconds() []float64 {
	g := f
	if f.model.fold != nil {
		g = f.lowerBounds()
	}
	out := slices.Repeat([]float64{math.Inf(1)}, len(g.model.realRuns()))
	take := func(configs []nodeConfig) {
		for _, w := range configs {
			for _, e := range w.engines {
				for r, t := range e.blocks(g.model) {
					out[r] = min(out[r], t)
				}
			}
		}
	}
	for _, i := range g.usableNodes() {
		take(g.table(i, g.model.maxBoundary()).configs)
	}
	for at, list := range g.islandMembers() {
		take(g.islandConfigs(g.problem.Groups[at], list))
	}
	return out
}

// selection is a choice of disjoint sequence-parallel groups.
type selection struct {
	groups   [][]int // the kinds of each group's nodes
	blocks   []float64
	estimate float64 // seconds; see [searchSpace.rankSelections]
}

// searches returns the maximum number of selections to search. With few nodes, that is all of them. The limit
// falls as the nodes and blocks grow.
func searches(nodes int, s shape) int {
	switch {
	case nodes <= fewOrders:
		return maxSelections
	case nodes <= fewKinds:
		return min(max(8000/s.cells(), 8), 128)
	default:
		return 4
	}
}

// searchHybrid looks for better pipelines in which one or more stages are sequence-parallel groups. It returns
// a lower bound on all of them.
func (f *searchSpace) searchHybrid(c groupCandidates, b *incumbent, l *lowerBound) (float64, error) {
	all, whole := f.selections(c, l)
	bound := math.Inf(1)
	if !c.exhaustive || !whole {
		bound = l.multiHost(b.mode, l.blocks)
	}
	nodes := len(f.usableNodes())
	left := searches(nodes, shapeOf(f.model))
	for _, s := range f.rankSelections(c, all, left, func(s selection) bool { return l.multiHost(b.mode, s.blocks) < b.value }) {
		lower := l.multiHost(b.mode, s.blocks)
		if lower >= b.value {
			continue // an earlier selection has improved the incumbent
		}
		if left == 0 || b.list != nil && !f.problem.Budget.MayImprove(nodes) {
			bound = min(bound, lower)
			continue
		}
		left--
		g := f.withGroups(c, s)
		list, found, err := g.localPipeline(b.tightenedMode())
		if err != nil {
			return 0, err
		}
		if f.model.fold != nil {
			found = lower
		}
		b.take(list)
		bound = min(bound, found)
	}
	return bound, nil
}

// maxSelections limits the number of selections that are listed.
const maxSelections = 4000

// selections lists the choices of groups, sorted by their lower bounds, and reports whether the list is complete.
func (f *searchSpace) selections(c groupCandidates, l *lowerBound) (out []selection, whole bool) {
	var choose func(from int, groups [][]int, taken []int, blocks []float64)
	few := len(f.usableNodes()) <= fewKinds
	choose = func(from int, groups [][]int, taken []int, blocks []float64) {
		for k := from; k < len(c.groups) && len(out) < maxSelections; k++ {
			t := c.groups[k]
			nodes := c.nodes(t.of, taken)
			if nodes == nil {
				continue
			}
			fastest := slices.Clone(blocks)
			for r := range fastest {
				fastest[r] = min(fastest[r], t.blocks[r])
			}
			with := append(slices.Clone(groups), t.of)
			out = append(out, selection{groups: with, blocks: fastest})
			now := slices.Concat(taken, nodes)
			if few {
				choose(k, with, now, fastest)
				continue
			}
			for nodes = c.nodes(t.of, now); nodes != nil; nodes = c.nodes(t.of, now) { // add as many equal groups as possible
				with, now = append(with, t.of), append(now, nodes...)
			}
			out = append(out, selection{groups: with, blocks: fastest})
		}
	}
	choose(0, nil, nil, l.alone)
	slices.SortStableFunc(out, func(a, b selection) int {
		return cmp.Compare(l.multiHost(mode{}, a.blocks), l.multiHost(mode{}, b.blocks))
	})
	return out, few && len(out) < maxSelections
}

// cachedGroup is [searchSpace.fastestGroup] with a cache, because many selections contain the same group and its table is
// expensive.
func (f *searchSpace) cachedGroup(nodes []int) *seqGroup {
	key := fmt.Sprint(f.onlyClass, f.noRemoteMemory, nodes)
	t, ok := f.seqGroupCache[key]
	if !ok {
		t = f.fastestGroup(nodes)
		f.seqGroupCache[key] = t
		f.problem.Budget.spend(groupWork)
	}
	return t
}

// withGroups returns the search space in which these groups replace their nodes. If groups are required, it has
// no other hosts.
func (f *searchSpace) withGroups(c groupCandidates, s selection) *searchSpace {
	var taken []int
	g := f.withoutRemote()
	for _, of := range s.groups {
		nodes := c.nodes(of, taken)
		taken = append(taken, nodes...)
		g.seqGroups = append(slices.Clone(g.seqGroups), f.cachedGroup(nodes))
	}
	forced := f.problem.Constraints.Split == SplitTokens
	g.lostNodes = map[int]bool{}
	for i := range f.nodes {
		g.lostNodes[i] = f.lostNodes[i] || forced || slices.Contains(taken, i)
	}
	for _, i := range taken { // an island can only be used with all its nodes
		if at, ok := f.islands[i]; ok {
			g.islands = maps.Clone(g.islands)
			maps.DeleteFunc(g.islands, func(_, group int) bool { return group == at })
		}
	}
	return g
}
