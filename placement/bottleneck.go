// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"slices"
)

// solution is a pipeline that the search found: its total time s, its bottleneck x (the busiest stage or link),
// and its parts.
type solution struct {
	s, x    float64
	choices []choice
}

// value returns the objective s + weight*x.
func (f solution) value(weight float64) float64 { return f.s + weight*f.x }

// bottleneckOf returns the time of the busiest stage or link of a pipeline that was found within a limit.
func (q *search) bottleneckOf(choices []choice, limit float64) float64 {
	x := 0.0
	for i, c := range choices {
		o := c.host.pick(q.shape, c, limit)
		x = max(x, o.x)
		if i > 0 {
			x = max(x, c.host.hop, choices[i-1].host.hop)
		}
	}
	return x
}

// pick returns the option that has the class's cost.
func (c *class) pick(s shape, ch choice, limit float64) option {
	for _, o := range c.table.parts.at(ch.role, ch.x*s.width()+ch.y) {
		if o.x <= limit {
			return o
		}
	}
	panic("placement: a part has no option within its limit")
}

// cheapest returns the pipeline with the smallest total time. Ties go to the smallest bottleneck.
func (q *search) cheapest(limit, bound float64) (solution, bool) {
	s, choices := q.cheapestBelow(limit, bound)
	if choices == nil {
		return solution{}, false
	}
	return solution{s, q.bottleneckOf(choices, limit), choices}, true
}

const (
	proof  = 1e-10 // relative tolerance within which values count as equal
	strict = 1 - 1e-12
)

// interval is a range of bottleneck times, low < x < high. s is a lower bound on the total time of any pipeline
// in it.
type interval struct {
	low, high float64
	s         float64
	searched  bool // s is that of the cheapest pipeline with x < high, not just a bound
}

func (g interval) bound(weight float64) float64 { return g.s + weight*g.low }

// branchAndBound minimises s + weight*x exactly, by best-first branch and bound over the bottleneck x. An
// interval is bounded by the relaxation at its upper end, then by a search there, and is then split. minimum is a
// lower bound of x over all pipelines. It finds nothing if no pipeline is below the ceiling.
func (q *search) branchAndBound(weight, minimum, ceiling float64) (solution, bool) {
	best, ok := q.cheapest(math.Inf(1), ceiling)
	if !ok || weight == 0 {
		return best, ok
	}
	below := best.value(weight) < ceiling
	work := []interval{{min(minimum, best.x) * strict, best.x, best.s, true}}
	for len(work) > 0 {
		at := 0
		for i, g := range work {
			if g.bound(weight) < work[at].bound(weight) {
				at = i
			}
		}
		g := work[at]
		work = slices.Delete(work, at, at+1)
		enough := min(ceiling, best.value(weight)*(1-proof))
		if g.bound(weight) >= enough {
			break
		}
		if !g.searched {
			f, ok := q.cheapest(g.high, enough-weight*g.low)
			if !ok {
				continue
			}
			if f.value(weight) < best.value(weight) {
				best, below = f, f.value(weight) < ceiling
			}
			work = append(work, interval{g.low, f.x, f.s, true})
			continue
		}
		high := g.high * strict
		if high <= g.low {
			continue
		}
		width := weight * (high - g.low)
		if spare := g.s + weight*g.high - enough; width < 0.003*enough && spare < width/4 {
			work = append(work, interval{g.low, high, g.s, false})
			continue
		}
		middle := (g.low + g.high) / 2
		work = append(work, interval{middle, g.high, g.s, true})
		if s := q.lowerBound(middle); s < math.Inf(1) {
			work = append(work, interval{g.low, middle, max(s, g.s), false})
		}
	}
	return best, below
}

// minimiseBottleneck minimises x exactly, and then s. It is a binary search over all possible values of x,
// first with a feasibility test and then with full searches.
func (q *search) minimiseBottleneck(minimum float64) (solution, bool) {
	values := q.thresholds(minimum)
	low, _ := slices.BinarySearchFunc(values, true, func(x float64, _ bool) int {
		if q.mayFit(x) {
			return 1
		}
		return -1
	})
	var best solution
	ok := false
	at := func(i int) bool {
		f, fits := q.cheapest(values[i], math.Inf(1))
		if fits {
			best, ok = f, true
		}
		return fits
	}
	high := low
	for step := 1; high < len(values) && !at(high); step *= 2 {
		low = high + 1
		if high == len(values)-1 {
			return solution{}, false
		}
		high = min(high+step, len(values)-1)
	}
	for low < high {
		if mid := (low + high) / 2; at(mid) {
			high = mid
		} else {
			low = mid + 1
		}
	}
	return best, ok
}

// thresholds returns the times of all stages and links from minimum upwards, sorted.
func (q *search) thresholds(minimum float64) []float64 {
	var out []float64
	for _, c := range q.classes {
		if c.hop >= minimum*strict {
			out = append(out, c.hop)
		}
		for r := range c.table.parts.list {
			for _, o := range c.table.parts.list[r] {
				if o.x >= minimum*strict {
					out = append(out, o.x)
				}
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// mayFit reports whether a pipeline may stay within a limit. A false result is certain.
func (q *search) mayFit(limit float64) bool {
	q.limit(limit, true)
	for _, c := range q.classes {
		if c.cost[first|last][q.shape.cells()-1] < math.Inf(1) {
			return true
		}
	}
	f := newFeasibility(q.shape, 0)
	if q.layers > 1 {
		f = newFeasibility(q.shape, q.maximum)
	}
	for _, u := range q.units {
		before := f
		if u.whole != nil {
			before = f.clone()
		}
		for _, h := range u.members {
			if h.hop <= limit {
				f.add(h.capacity(), 1)
			}
		}
		if u.whole != nil {
			if u.whole.hop <= limit {
				before.add(u.whole.capacity(), len(u.whole.nodes))
			}
			f.merge(before)
		}
	}
	for k := range f.reach {
		if f.done(k) {
			return true
		}
	}
	return false
}

// capacity returns the numbers of blocks that fit within the current limit.
func (c *class) capacity() capacity {
	var out capacity
	for r := range out.maximum {
		out.maximum[r] = c.top[r]
	}
	return out
}

// fractionalBound returns a lower bound on x for one pipeline, and on the time per request of any number of
// replicas. It is the fractional relaxation: blocks may be divided, and every host always works on the blocks
// that suit it best. Work is weighted so that the whole model is 1.
func (q *search) fractionalBound() float64 {
	w1, w2 := q.workWeights()
	per := make(map[*class]float64, len(q.classes))
	w := q.shape.width()
	for _, c := range q.classes {
		for r := range role(roles) {
			for cell := range q.shape.cells() {
				list := c.table.parts.at(r, cell)
				if len(list) == 0 {
					continue
				}
				work := w1*float64(cell/w) + w2*float64(cell%w)
				per[c] = max(per[c], work/list[len(list)-1].x)
			}
		}
	}
	rate := 0.0
	for _, u := range q.units {
		sum := 0.0
		for _, h := range u.members {
			sum += per[h.class]
		}
		if u.whole != nil {
			sum = max(sum, per[u.whole.class])
		}
		rate += sum
	}
	return 1 / rate
}

// workWeights returns the share of the work of one block of each region, by the times of the fastest host.
func (q *search) workWeights() (one, two float64) {
	w := q.shape.width()
	t1, t2 := math.Inf(1), math.Inf(1)
	for _, c := range q.classes {
		if q.shape.n1 > 0 {
			if list := c.table.parts.at(0, w); len(list) > 0 {
				t1 = min(t1, list[len(list)-1].x)
			}
		}
		if list := c.table.parts.at(0, 1); len(list) > 0 {
			t2 = min(t2, list[len(list)-1].x)
		}
	}
	finite := func(t float64) float64 {
		if math.IsInf(t, 1) || t <= 0 {
			return 1
		}
		return t
	}
	t1, t2 = finite(t1), finite(t2)
	total := t1*float64(q.shape.n1) + t2*float64(q.shape.n2)
	return t1 / total, t2 / total
}
