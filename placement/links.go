// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"slices"
)

// pipeline finds one pipeline for a mode, and a lower bound on the value of any other. The list is nil if
// nothing fits. If the network is a star and all split points carry the same bytes, one search is exact.
// Otherwise a search on an optimistic star gives the bound, and searches on several other stars give plans that
// are priced on the real links.
func (f *searchSpace) pipeline(m mode) ([]stagePart, float64, error) {
	c := f.problem.Constraints
	if !c.allowsSeqParallel() || (m.busiest && c.Split == SplitAuto) { // replicas give a queue more throughput than groups
		return f.layerPipeline(m)
	}
	list, bound, err := f.seqParallelPipeline(m)
	if err != nil {
		return nil, 0, err
	}
	return f.improveWithRemoteQuotas(m, list, bound)
}

// layerPipeline is like pipeline, but without sequence-parallel groups.
func (f *searchSpace) layerPipeline(m mode) ([]stagePart, float64, error) {
	list, bound, err := f.regionPipeline(m)
	if err != nil || f.model.fold == nil {
		return list, bound, err
	}
	if _, bound, err = f.lowerBounds().regionPipeline(m); err != nil {
		return nil, 0, err
	}
	return f.localSearch(list, m, bound), bound, nil
}

// regionPipeline is like pipeline, for the regions as the search sees them.
func (f *searchSpace) regionPipeline(m mode) ([]stagePart, float64, error) {
	if f.distinctHosts() > maxDistinct {
		return f.bucketed(m)
	}
	list, bound, err := f.localPipeline(m)
	if err != nil || !f.anyNodeLends() {
		return list, bound, err
	}
	return f.searchWithRemoteMemory(m, list, bound)
}

// localPipeline is like pipeline, but without the RAM of other nodes.
func (f *searchSpace) localPipeline(m mode) ([]stagePart, float64, error) {
	star := linkModel{f.model.maxBoundary(), func(i int) float64 { return hopCost(f.model.maxBoundary(), f.nodes[i].Link) }, false}
	if f.isStar() {
		fd, ok, err := f.exactSearch(star, m)
		if err != nil || !ok {
			return nil, math.Inf(1), err // nothing fits, or nothing beats another mode's plan
		}
		return f.stagesOf(fd, star.boundary), m.of(fd.s, fd.x), nil
	}
	low, _ := f.model.boundaryRange()
	best := linkModel{low, func(i int) float64 { return f.minHop(i, low) }, true}
	fd, ok, err := f.exactSearch(best, m)
	if err != nil || !ok {
		return nil, math.Inf(1), err
	}
	bound := m.of(fd.s, fd.x)
	var list []stagePart
	value := math.Inf(1)
	take := func(fd solution, boundary Bytes) {
		l := f.stagesOf(fd, boundary)
		p, misfit := f.price(l)
		if misfit != nil {
			return
		}
		if v := m.of(p.s, p.x); v < value {
			list, value = l, v
		}
	}
	take(fd, low)
	if l := f.bestSingleNode(m); l != nil {
		if p, misfit := f.price(l); misfit == nil && m.of(p.s, p.x) < value {
			list, value = l, m.of(p.s, p.x)
		}
	}
	views := []linkModel{star, {f.model.maxBoundary(), func(i int) float64 { return f.medianHop(i, f.model.maxBoundary(), nil) }, false}}
	for round := 0; round < len(views) && value > bound*(1+1e-9); round++ {
		fd, ok, err := f.exactSearch(views[round], m)
		if err != nil {
			return nil, 0, err
		}
		if !ok {
			continue
		}
		take(fd, views[round].boundary)
		if round == 1 {
			used := nodesOf(list)
			views = append(views, linkModel{f.model.maxBoundary(), func(i int) float64 { return f.medianHop(i, f.model.maxBoundary(), used) }, false})
		}
	}
	if value > bound*(1+1e-9) && f.model.fold == nil { // layerPipeline improves a folded model against its own bound
		list = f.localSearch(list, m, bound)
	}
	return list, bound, nil
}

// bestSingleNode returns the best pipeline on one node, which no link can slow down, or nil if no node holds
// the model.
func (f *searchSpace) bestSingleNode(m mode) []stagePart {
	node := -1
	var chosen option
	best := math.Inf(1)
	s := shapeOf(f.model)
	for _, i := range f.usableNodes() {
		for _, o := range f.table(i, f.model.maxBoundary()).parts.at(first|last, s.cells()-1) {
			if v := m.of(o.s+endpointHops(f.model, f.endpointLinks[i], first|last), o.x); v < best {
				best = v
				node = i
				chosen = o
			}
		}
	}
	if node < 0 {
		return nil
	}
	var out []stagePart
	for _, st := range f.nodeConfigs(node, f.model.maxBoundary())[chosen.config].stages(first|last, s.n1, s.n2, chosen.x) {
		out = append(out, stagePart{st.engine, st.x, st.y})
	}
	return out
}

// exactSearch runs the exact search with a link model. It applies the limit on nodes only if the first result
// uses too many.
func (f *searchSpace) exactSearch(v linkModel, m mode) (solution, bool, error) {
	fd, ok, err := f.searchedWith(v, m, 0)
	limit := f.problem.Constraints.MaxNodes
	if err != nil || !ok || limit == 0 || countNodes(fd) <= limit {
		return fd, ok, err
	}
	f.bound = true
	return f.searchedWith(v, m, limit)
}

func (f *searchSpace) searchedWith(v linkModel, m mode, maximum int) (solution, bool, error) {
	if err := f.problem.Budget.Err(); err != nil {
		return solution{}, false, err
	}
	q, err := newSearch(shapeOf(f.model), f.auto, f.units(v), maximum)
	if err != nil {
		return solution{}, false, err
	}
	q.budget = f.problem.Budget
	minimum := q.fractionalBound()
	if m.busiest {
		fd, ok := q.minimiseBottleneck(minimum)
		return fd, ok, nil
	}
	fd, ok := q.branchAndBound(m.weight, minimum, m.ceiling())
	return fd, ok, nil
}

func countNodes(fd solution) int {
	n := 0
	for _, c := range fd.choices {
		n += len(c.host.nodes)
	}
	return n
}

// isStar reports whether all split points carry the same bytes, and every hop takes the time of its slower end.
func (f *searchSpace) isStar() bool {
	low, high := f.model.boundaryRange()
	if low != high {
		return false
	}
	for _, l := range f.problem.Links {
		if indexOf(f.nodes, l.From) >= 0 && indexOf(f.nodes, l.To) >= 0 {
			return false
		}
	}
	for _, list := range f.islandMembers() {
		for _, i := range list {
			if f.nodes[i].Link != f.nodes[list[0]].Link || f.nodes[i].HasClient != f.nodes[list[0]].HasClient {
				return false
			}
		}
	}
	return len(f.racks) == 0
}

// linkBothWays returns the seconds of a hop from node i to node j, and back. Only measured links can differ.
func (f *searchSpace) linkBothWays(i, j int, size Bytes) (there, back float64) {
	there, _ = f.link(i, j, size)
	if len(f.pairs) == 0 {
		return there, there
	}
	back, _ = f.link(j, i, size)
	return there, back
}

// minHop returns the cheapest of a node's hops to and from the others.
func (f *searchSpace) minHop(i int, size Bytes) float64 {
	best := math.Inf(1)
	for _, j := range f.usableNodes() {
		if i == j {
			continue
		}
		a, b := f.linkBothWays(i, j, size)
		best = min(best, a, b)
	}
	if math.IsInf(best, 1) {
		return hopCost(size, f.nodes[i].Link)
	}
	return best
}

// medianHop returns the median of a node's hops to the other nodes, or to those in use.
func (f *searchSpace) medianHop(i int, size Bytes, used []int) float64 {
	if used == nil {
		used = f.usableNodes()
	}
	var all []float64
	for _, j := range used {
		if i == j {
			continue
		}
		a, b := f.linkBothWays(i, j, size)
		all = append(all, (a+b)/2)
	}
	if len(all) == 0 {
		return f.minHop(i, size)
	}
	slices.Sort(all)
	return all[(len(all)-1)/2]
}

func nodesOf(list []stagePart) []int {
	var out []int
	for _, p := range list {
		for _, i := range p.engine.members() {
			if !slices.Contains(out, i) {
				out = append(out, i)
			}
		}
	}
	return out
}

// segment is one host's part of a pipeline. engine is set only for a multi-node group.
type segment struct {
	node   int
	x, y   int
	engine *engine
}

func (f *searchSpace) segments(list []stagePart) []segment {
	var out []segment
	for _, p := range list {
		if n := len(out); n > 0 && out[n-1].engine == nil && out[n-1].node == p.engine.node && len(p.engine.nodes) == 0 {
			out[n-1].x += p.x
			out[n-1].y += p.y
			continue
		}
		s := segment{node: p.engine.node, x: p.x, y: p.y}
		if len(p.engine.nodes) > 0 {
			s.engine = p.engine
		}
		out = append(out, s)
	}
	return out
}
