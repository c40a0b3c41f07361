// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// Where the dynamic program is not exact, a local search improves the plan on the real links and blocks. It
// tries orders of nodes, and finds the optimal partition for each order, which may leave nodes out.

// orderSearch finds the best partition for given orders of hosts. A host is a node's index or, after the nodes,
// an island that is used as a whole.
type orderSearch struct {
	f       *searchSpace
	mode    mode
	blocks  int
	shape   shape
	limit   float64              // maximum seconds of any stage or link
	tables  []*table             // per host
	configs map[int][]nodeConfig // per host, with its own devices
	rounds  int                  // remaining budget of partitions
	swift   []float64            // see [searchSpace.minBlockSeconds]
	sizes   []Bytes              // of the boundary after each block
}

// maxPartitions bounds the work of one improvement.
const maxPartitions = 400

// longOrder scales the work of partitioning a folded model. An order of n hosts costs n*n/longOrder extra rounds.
const longOrder = 30

func (f *searchSpace) newOrderSearch(m mode) *orderSearch {
	l := &orderSearch{
		f: f, mode: m, blocks: f.model.Blocks(), shape: shapeOf(f.model), rounds: maxPartitions,
		tables: make([]*table, len(f.nodes)+len(f.problem.Groups)), configs: map[int][]nodeConfig{},
	}
	for block := range l.blocks - 1 {
		l.sizes = append(l.sizes, f.model.boundaryAfter(block))
	}
	return l
}

// members returns a host's nodes.
func (l *orderSearch) members(host int) []int {
	if g := host - len(l.f.nodes); g >= 0 {
		return l.f.islandMembers()[g]
	}
	return []int{host}
}

// table returns a host's options, and builds them on first use.
func (l *orderSearch) table(host int) *table {
	if l.tables[host] == nil {
		if g := host - len(l.f.nodes); g >= 0 {
			l.tables[host] = newTable(l.shape, l.f.islandConfigs(l.f.problem.Groups[g], l.members(host)))
		} else {
			l.tables[host] = l.f.table(host, l.f.model.maxBoundary())
		}
	}
	return l.tables[host]
}

// configsOf returns a host's own configurations. Its table may belong to an equivalent node.
func (l *orderSearch) configsOf(host int) []nodeConfig {
	if host >= len(l.f.nodes) {
		return l.table(host).configs
	}
	if l.configs[host] == nil {
		l.configs[host] = l.f.nodeConfigs(host, l.f.model.maxBoundary())
	}
	return l.configs[host]
}

// link returns the seconds of a transfer between two hosts.
func (l *orderSearch) link(from, to int, size Bytes) float64 {
	if max(from, to) < len(l.f.nodes) {
		t, _ := l.f.link(from, to, size)
		return t
	}
	t := 0.0
	for _, i := range l.members(from) {
		for _, j := range l.members(to) {
			hop, _ := l.f.link(i, j, size)
			t = max(t, hop)
		}
	}
	return t
}

// edge returns the seconds of a transfer between the endpoint and a host.
func (l *orderSearch) edge(host int, size Bytes) float64 {
	t := 0.0
	for _, i := range l.members(host) {
		t = max(t, hopCost(size, l.f.endpointLinks[i]))
	}
	return t
}

// options returns the options of a host's table for the blocks in [from, to), sorted by s.
func (l *orderSearch) options(t *table, from, to int, r role) []option {
	if l.f.model.fold == nil {
		return t.parts.at(r, l.shape.cell(from, to))
	}
	side := l.blocks + 1
	if t.realParts == nil {
		t.realParts = make([][]option, roles*side*side)
		t.chains = map[chained][]option{}
	}
	at := (int(r)*side+from)*side + to
	if t.realParts[at] != nil {
		return t.realParts[at]
	}
	out := []option{}
	for i, w := range t.configs {
		for _, o := range l.chain(t, chained{i, len(w.engines), from, to, r}) {
			o.config = int32(i)
			out = insert(out, 0, o)
		}
	}
	t.realParts[at] = out
	return out
}

// chained is a prefix of the engines of one configuration, with the blocks in [from, to).
type chained struct {
	config, engines int
	from, to        int
	role            role
}

// before returns the prefix without its last engine, which begins at block at.
func (c chained) before(at int) chained {
	return chained{c.config, c.engines - 1, c.from, at, c.role & first}
}

// chain returns the Pareto-optimal options of a prefix. Each option's config field holds the first block of the
// last engine.
func (l *orderSearch) chain(t *table, c chained) []option {
	if out, ok := t.chains[c]; ok {
		return out
	}
	var out []option
	w := &t.configs[c.config]
	k := c.engines - 1
	r := role(0)
	if c.engines == len(w.engines) {
		r |= c.role & last
	}
	if k == 0 {
		if cost, ok := w.engines[0].priceMix(l.f.model.fold.within(c.from, c.to-c.from), r|c.role&first); ok {
			out = append(out, option{s: cost.total(), x: cost.total(), config: int32(c.from)})
		}
		l.f.problem.Budget.spend(stageWork)
		t.chains[c] = out
		return out
	}
	l.f.problem.Budget.spend(2 * stageWork * (c.to - c.from))
	for at := c.from + k; at < c.to; at++ {
		cost, ok := w.engines[k].priceMix(l.f.model.fold.within(at, c.to-at), r)
		if !ok {
			continue
		}
		hop, _ := l.f.hop(w.engines[k-1], w.engines[k], l.sizes[at-1])
		for _, o := range l.chain(t, c.before(at)) {
			out = insert(out, 0, option{s: o.s + hop + cost.total(), x: max(o.x, hop, cost.total()), config: int32(at)})
		}
	}
	t.chains[c] = out
	return out
}

// stop is a state of the partitioning: the host at position at of an order ends before block.
type stop struct{ at, block int }

// cut returns the pipeline with the smallest total time over hosts in this order, within l.limit. It returns nil
// if there is none.
func (l *orderSearch) cut(order []int) []stagePart {
	l.rounds--
	f, n := l.f, l.blocks
	if f.model.fold != nil { // a long order costs as much as several short ones
		l.rounds -= len(order) * len(order) / longOrder
	}
	best := make([][]float64, len(order))
	from := make([][]stop, len(order))
	config := make([][]option, len(order))
	end, value := -1, math.Inf(1)
	for k, i := range order {
		best[k], from[k], config[k] = make([]float64, n+1), make([]stop, n+1), make([]option, n+1)
		for to := range best[k] {
			best[k][to] = math.Inf(1)
		}
		t := l.table(i)
		l.extend(order, best, k, func(p stop, before float64) {
			f.problem.Budget.spend(n - p.block)
			r := role(0)
			if p.block == 0 {
				r |= first
			}
			for to := p.block + 1; to <= n; to++ {
				if to == n {
					r |= last
				}
				all := l.options(t, p.block, to, r)
				at := slices.IndexFunc(all, func(o option) bool { return o.x <= l.limit })
				if at < 0 {
					continue
				}
				o := all[at]
				if t := before + o.s; t < best[k][to] {
					best[k][to], from[k][to], config[k][to] = t, p, o
				}
			}
		})
		if t := best[k][n] + l.edge(i, f.model.Output); t < value {
			end, value = k, t
		}
	}
	if end < 0 {
		return nil
	}
	return l.trace(order, from, config, end)
}

// extend calls offer with each state after which host k may start. It skips a state if the same block was already
// offered at no greater cost, because that state cannot improve any part.
func (l *orderSearch) extend(order []int, best [][]float64, k int, offer func(p stop, before float64)) {
	offer(stop{-1, 0}, l.edge(order[k], l.f.model.Input))
	offered := slices.Repeat([]float64{math.Inf(1)}, l.blocks) // The least cost so far, by block.
	l.f.problem.Budget.spend(k * l.blocks / 4)
	for j := range k {
		hopSize := Bytes(-1)
		hop := 0.0
		for at := 1; at < l.blocks; at++ {
			if best[j][at] >= offered[at] {
				continue
			}
			if l.sizes[at-1] != hopSize {
				hopSize = l.sizes[at-1]
				hop = l.link(order[j], order[k], hopSize)
			}
			if before := best[j][at] + hop; hop <= l.limit && before < offered[at] {
				offered[at] = before
				offer(stop{j, at}, before)
			}
		}
	}
}

func (l *orderSearch) trace(order []int, from [][]stop, config [][]option, k int) []stagePart {
	to := l.blocks
	var out [][]stagePart
	for k >= 0 {
		p, o := from[k][to], config[k][to]
		out = append(out, l.laid(order[k], p.block, to, o))
		k, to = p.at, p.block
	}
	slices.Reverse(out)
	return slices.Concat(out...)
}

// laid returns the stages of a host that runs the blocks in [from, to) with option o.
func (l *orderSearch) laid(host, from, to int, o option) []stagePart {
	f := l.f
	s := shapeOf(f.model)
	r := role(0)
	if from == 0 {
		r |= first
	}
	if to == l.blocks {
		r |= last
	}
	w := &l.configsOf(host)[o.config]
	var out []stagePart
	if f.model.fold == nil {
		x, y := s.region(f.model.split(from, to-from))
		for _, st := range w.stages(r, x, y, o.x) {
			out = append(out, stagePart{st.engine, st.x, st.y})
		}
		return out
	}
	for c := (chained{int(o.config), len(w.engines), from, to, r}); c.engines > 0; {
		at := int(bestWithin(l.chain(l.table(host), c), o.x).config)
		x, y := s.region(f.model.split(at, c.to-at))
		out = append(out, stagePart{w.engines[c.engines-1], x, y})
		c = c.before(at)
	}
	slices.Reverse(out)
	return out
}

// best returns the best partition for an order, and its value. It starts with the smallest total time, and then
// lowers the limit on the bottleneck repeatedly.
func (l *orderSearch) best(order []int) ([]stagePart, float64) {
	var list []stagePart
	value := math.Inf(1)
	l.limit = math.Inf(1)
	minimum := l.mode.weight * l.busy(order)
	for range max(fewCuts, manyCuts/l.blocks) {
		c := l.cut(order)
		if c == nil {
			break
		}
		p, misfit := l.f.price(c)
		if misfit != nil {
			break
		}
		if v := l.mode.of(p.s, p.x); v < value {
			list, value = c, v
		}
		if l.mode.weight == 0 && !l.mode.busiest || (!l.mode.busiest && p.s+minimum >= value) {
			break
		}
		l.limit = p.x * strict
	}
	return list, value
}

// An order is partitioned up to max(fewCuts, manyCuts/blocks) times.
const (
	fewCuts  = 12
	manyCuts = 1000
)

// busy returns a lower bound on the bottleneck. It assumes that all devices work all the time, each as fast as the
// fastest.
func (l *orderSearch) busy(order []int) float64 {
	stages := 0
	for _, h := range order {
		maximum := 0
		for _, w := range l.table(h).configs {
			maximum = max(maximum, len(w.engines))
		}
		stages += maximum
	}
	if l.swift == nil {
		l.swift = l.f.minBlockSeconds()
	}
	total := 0.0
	for r, run := range l.f.model.realRuns() {
		total += float64(run.Count) * l.swift[r]
	}
	return total / float64(max(stages, 1))
}

// localSearch improves a pipeline that was found on a star, which may be nil, until it meets the bound. With
// few nodes it tries every order, including whole islands. Otherwise it tries other orders of the pipeline's
// nodes, and one more node. A pipeline over a large island or a sequence-parallel group is not changed.
func (f *searchSpace) localSearch(list []stagePart, m mode, bound float64) []stagePart {
	usable := f.usableNodes()
	whole := slices.ContainsFunc(list, func(p stagePart) bool { return len(p.engine.nodes) > 0 })
	if len(f.seqGroups) > 0 || whole && len(usable) > fewOrders {
		return list
	}
	l := f.newOrderSearch(m)
	limit := f.problem.Constraints.MaxNodes
	value := math.Inf(1)
	if list != nil {
		if p, misfit := f.price(list); misfit == nil {
			value = m.of(p.s, p.x)
		}
	}
	try := func(order []int) bool {
		if list != nil && !f.problem.Budget.MayImprove(len(usable)) {
			l.rounds = 0
			return false
		}
		got, v := l.best(order)
		if got == nil || v >= value*(1-1e-12) || (limit > 0 && len(nodesOf(got)) > limit) {
			return false
		}
		list, value = got, v
		return true
	}
	if len(usable) <= fewOrders {
		for _, hosts := range l.hostChoices(usable, limit) {
			for order := range permutations(hosts) {
				if value <= bound*(1+proof) {
					return list
				}
				try(order)
			}
		}
		return list
	}
	if list == nil {
		for _, order := range f.orders(usable) {
			try(order)
		}
		return list
	}
	for moved := true; moved && l.rounds > 0 && value > bound*(1+proof); {
		moved = f.localSearchStep(nodesOf(list), usable, l, try)
	}
	return list
}

// hostChoices returns the maximal choices of hosts from these nodes: single nodes, or whole islands.
func (l *orderSearch) hostChoices(nodes []int, limit int) [][]int {
	out := [][]int{nodes}
	islands := l.f.islandMembers()
	for _, g := range slices.Sorted(maps.Keys(islands)) {
		if len(l.f.islandConfigs(l.f.problem.Groups[g], islands[g])) == 0 {
			continue
		}
		for _, hosts := range out {
			others := slices.DeleteFunc(slices.Clone(hosts), func(i int) bool { return slices.Contains(islands[g], i) })
			out = append(out, append(others, len(l.f.nodes)+g))
		}
	}
	if limit == 0 || limit >= len(nodes) {
		return out
	}
	var fewer [][]int // cut does not count nodes, so list the subsets that obey the limit
	for _, hosts := range out {
		for set := 1; set < 1<<len(hosts); set++ {
			var chosen []int
			count := 0
			for k, h := range hosts {
				if set&(1<<k) != 0 {
					chosen, count = append(chosen, h), count+len(l.members(h))
				}
			}
			if count == limit || count < limit && len(out) > 1 {
				fewer = append(fewer, chosen)
			}
		}
	}
	return fewer
}

// fewOrders is the largest number of nodes for which every order is tried.
const fewOrders = 5

// localSearchStep tries to swap two nodes in use, to move one, and to add an unused one. It stops at the first
// improvement.
func (f *searchSpace) localSearchStep(used, usable []int, l *orderSearch, try func([]int) bool) bool {
	if try(used) {
		return true
	}
	for i := range used {
		for j := range used {
			if i == j || l.rounds <= 0 {
				continue
			}
			moved := slices.Delete(slices.Clone(used), i, i+1)
			if moved = slices.Insert(moved, j, used[i]); try(moved) {
				return true
			}
			swapped := slices.Clone(used)
			if swapped[i], swapped[j] = swapped[j], swapped[i]; i < j && try(swapped) {
				return true
			}
		}
	}
	others := slices.DeleteFunc(slices.Clone(usable), func(i int) bool { return slices.Contains(used, i) })
	slices.SortStableFunc(others, func(a, b int) int {
		return cmp.Compare(f.medianHop(a, f.model.maxBoundary(), used), f.medianHop(b, f.model.maxBoundary(), used))
	})
	for _, o := range others[:min(len(others), 8)] {
		for at := 0; at <= len(used) && l.rounds > 0; at++ {
			if try(slices.Insert(slices.Clone(used), at, o)) {
				return true
			}
		}
	}
	return false
}

// orders returns four orders of the nodes: by memory and by link, each in both directions.
func (f *searchSpace) orders(usable []int) [][]int {
	byMemory, byLink := slices.Clone(usable), slices.Clone(usable)
	slices.SortStableFunc(byMemory, func(a, b int) int { return cmp.Compare(f.offer(b), f.offer(a)) })
	hops := make([]float64, len(f.nodes))
	for _, i := range usable {
		hops[i] = f.minHop(i, f.model.maxBoundary())
	}
	slices.SortStableFunc(byLink, func(a, b int) int { return cmp.Compare(hops[a], hops[b]) })
	var out [][]int
	for _, o := range [][]int{byMemory, byLink} {
		back := slices.Clone(o)
		slices.Reverse(back)
		out = append(out, o, back)
	}
	return out
}

// permutations yields all orders of the nodes.
func permutations(nodes []int) func(yield func([]int) bool) {
	return func(yield func([]int) bool) {
		var extend func(chosen []int) bool
		extend = func(chosen []int) bool {
			if len(chosen) == len(nodes) {
				return yield(slices.Clone(chosen))
			}
			for _, i := range nodes {
				if !slices.Contains(chosen, i) && !extend(append(chosen, i)) {
					return false
				}
			}
			return true
		}
		extend(nil)
	}
}
