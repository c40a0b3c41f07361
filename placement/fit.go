// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"math"
	"slices"
)

// capacity has the numbers of blocks that fit on one host. For a role and x blocks of run 1, it has the largest
// number of blocks of run 2, or -1.
type capacity struct{ maximum [roles][]int }

// capacity returns the numbers of blocks that fit, without a limit on time.
func (t *table) capacity(s shape) capacity {
	var c capacity
	for r := range role(roles) {
		c.maximum[r] = make([]int, s.n1+1)
		for x := range c.maximum[r] {
			y := s.n2
			for y >= 0 && len(t.parts.at(r, x*s.width()+y)) == 0 {
				y--
			}
			c.maximum[r][x] = y
		}
	}
	return c
}

const (
	straddled = 4 // a flag in addition to first and last: a node holds blocks of both runs
	fillFlags = 8
)

// feasibility decides by dynamic programming whether blocks fit on hosts of given capacities, and with how few
// nodes. For every number of blocks of run 1 it keeps the maximum number of blocks of run 2. A negative answer
// is certain. A positive answer assumes that a host that holds many blocks also holds fewer, which a pipeline
// inside a node may not.
type feasibility struct {
	shape shape
	limit int // maximum number of nodes; 0 disables counting
	reach [][fillFlags][]int
}

func newFeasibility(s shape, limit int) *feasibility {
	f := &feasibility{shape: s, limit: limit, reach: make([][fillFlags][]int, limit+1)}
	for k := range f.reach {
		for g := range f.reach[k] {
			f.reach[k][g] = make([]int, s.n1+1)
			for x := range f.reach[k][g] {
				f.reach[k][g][x] = -1
			}
		}
	}
	f.reach[0][0][0] = 0
	return f
}

func (f *feasibility) clone() *feasibility {
	g := &feasibility{shape: f.shape, limit: f.limit, reach: slices.Clone(f.reach)}
	for k := range g.reach {
		for i := range g.reach[k] {
			g.reach[k][i] = slices.Clone(g.reach[k][i])
		}
	}
	return g
}

// add extends the table by a host that consists of this number of nodes.
func (f *feasibility) add(c capacity, nodes int) {
	old := f.clone()
	for k := range old.reach {
		to := k + nodes
		if f.limit == 0 {
			to = k
		} else if to > f.limit {
			break
		}
		for flags := range old.reach[k] {
			for x, y := range old.reach[k][flags] {
				if y >= 0 {
					f.extend(to, flags, x, y, c)
				}
			}
		}
	}
}

func (f *feasibility) extend(k, flags, x, y int, c capacity) {
	n1, n2 := f.shape.n1, f.shape.n2
	put := func(r role, more, x, y int) {
		cell := &f.reach[k][flags|int(r)|more][x]
		*cell = max(*cell, min(y, n2))
	}
	for r := range role(roles) {
		if flags&int(r) != 0 {
			continue
		}
		alone := r == first|last
		// If run 2 has a single block, the last stage holds it.
		if n2 == 1 && (r&last == 0 || (n1 == 0 && !alone)) {
			for dx := 1; x+dx <= n1 && r&last == 0; dx++ {
				if c.maximum[r][dx] >= 0 {
					put(r, 0, x+dx, y)
				}
			}
			continue
		}
		if got := c.maximum[r][0]; got > 0 && (r&first == 0 || n1 == 0) && (!alone || got == n2) {
			put(r, 0, x, y+got)
		}
		for dx := 1; x+dx <= n1; dx++ {
			got := c.maximum[r][dx]
			if got < 0 {
				continue
			}
			if r&last == 0 {
				put(r, 0, x+dx, y)
			}
			all := (r&first == 0 || dx == n1) && (r&last == 0 || got == n2)
			if flags&straddled == 0 && got > 0 && all {
				put(r, straddled, x+dx, y+got)
			}
		}
	}
}

// done reports whether all blocks fit on k nodes.
func (f *feasibility) done(k int) bool {
	ends := int(first | last)
	return f.reach[k][ends][f.shape.n1] >= f.shape.n2 || f.reach[k][ends|straddled][f.shape.n1] >= f.shape.n2
}

// merge keeps the larger value of both tables in each cell.
func (f *feasibility) merge(o *feasibility) {
	for k := range f.reach {
		for g := range f.reach[k] {
			for x, y := range o.reach[k][g] {
				f.reach[k][g][x] = max(f.reach[k][g][x], y)
			}
		}
	}
}

// fits reports whether the model fits on at most maxNodes of these hosts. 0 means no limit.
func (f *searchSpace) fits(hosts []capacity, maxNodes int) bool {
	return f.minHosts(hosts, maxNodes, maxNodes > 0 && maxNodes < len(hosts)) > 0
}

// minHosts returns the smallest number of hosts that hold the model, or 0 if it does not fit. When hosts are
// not counted, a fit returns 1.
func (f *searchSpace) minHosts(hosts []capacity, limit int, count bool) int {
	if !count {
		limit = 0
	}
	l := newFeasibility(shapeOf(f.model), limit)
	for _, c := range hosts {
		l.add(c, 1)
	}
	for k := range l.reach {
		if l.done(k) {
			return max(k, 1)
		}
	}
	return 0
}

// shortCandidates is the number of nodes on which shortfall tries extra memory.
const shortCandidates = 4

// shortfall returns the smallest extra memory on one of the largest nodes that makes the model fit, to within
// 1/256, and that node. Without nodes it returns the need of a single device and -1.
func (f *searchSpace) shortfall(nodes []int) (Bytes, int) {
	if len(nodes) == 0 {
		return f.model.residentBytes(f.problem.Constraints.inFlight()), -1
	}
	best, at := Bytes(math.MaxInt64), -1
	for _, c := range f.numerics(nodes) {
		if b, i := f.withinClass(c).shortfallInClass(nodes); i >= 0 && b < best {
			best, at = b, i
		}
	}
	if at < 0 {
		best = f.model.residentBytes(f.problem.Constraints.inFlight())
	}
	return best, at
}

// numerics returns the engines' numerics classes if all stages must have the same class. Otherwise it returns one
// empty class.
func (f *searchSpace) numerics(nodes []int) []string {
	if f.problem.Constraints.Numerics != NumericsOne {
		return []string{""}
	}
	var out []string
	for _, i := range nodes {
		for _, w := range f.nodeConfigs(i, f.model.maxBoundary()) {
			for _, e := range w.engines {
				out = append(out, e.class)
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// holdsModel reports whether the nodes have enough memory for the model, in one numerics class if that is
// required.
func (f *searchSpace) holdsModel(nodes []int) bool {
	return slices.ContainsFunc(f.numerics(nodes), func(c string) bool {
		g := f.withinClass(c)
		return g.fits(g.capacities(nodes), f.problem.Constraints.MaxNodes)
	})
}

// gainsFromMemory reports whether more memory on the device would help.
func (f *searchSpace) gainsFromMemory(d *Device) bool {
	return f.onlyClass == "" || d.NumericsClass(f.model.ComputeDType, 1) == f.onlyClass
}

// shortfallInClass is like shortfall for the engines of one numerics class. The node is -1 if more memory does
// not help.
func (f *searchSpace) shortfallInClass(nodes []int) (Bytes, int) {
	whole := f.model.residentBytes(f.problem.Constraints.inFlight())
	hosts := f.capacities(nodes)
	order := make([]int, len(nodes))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(f.offer(nodes[b]), f.offer(nodes[a])) })
	order = order[:min(len(order), shortCandidates)]
	best, at := Bytes(math.MaxInt64), -1
	for _, i := range order {
		roomiest, ok := f.maxDeviceMemory(nodes[i])
		if !ok {
			continue
		}
		try := func(extra Bytes) bool {
			more := slices.Clone(hosts)
			more[i] = f.withExtraMemory(nodes[i], extra).capacity(shapeOf(f.model))
			return f.fits(more, f.problem.Constraints.MaxNodes)
		}
		low, high := Bytes(0), max(0, whole-roomiest)
		if !try(high) {
			continue
		}
		if high >= best && !try(best-1) {
			continue
		}
		high = min(high, best)
		for high-low > max(1, high/256) {
			mid := low + (high-low)/2
			if try(mid) {
				high = mid
			} else {
				low = mid
			}
		}
		if high < best {
			best, at = high, nodes[i]
		}
	}
	return best, at
}

// residentBytes returns the memory that one device needs to keep the whole model resident.
func (m Model) residentBytes(inFlight int) Bytes {
	slot, scratch := max(m.Head.Staging, m.Tail.Staging), max(m.Head.Scratch, m.Tail.Scratch)
	for _, r := range m.Runs {
		slot, scratch = max(slot, r.Block.Staging), max(scratch, r.Block.Scratch)
	}
	return m.Weights() + m.cacheBytes() + slot + scratch*Bytes(inFlight)
}

func (f *searchSpace) capacities(nodes []int) []capacity {
	out := make([]capacity, len(nodes))
	for k, i := range nodes {
		out[k] = f.table(i, f.model.maxBoundary()).capacity(shapeOf(f.model))
	}
	return out
}

// maxDeviceMemory returns the memory of the node's largest device, or false if it has no usable device.
func (f *searchSpace) maxDeviceMemory(i int) (maximum Bytes, ok bool) {
	maximum = math.MinInt64
	for _, d := range f.nodes[i].computing(f.model) {
		if f.gainsFromMemory(d) {
			maximum, ok = max(maximum, d.available(f.problem.Constraints)), true
		}
	}
	return maximum, ok
}

// withExtraMemory returns the capacity of node i with more memory on its largest device.
func (f *searchSpace) withExtraMemory(i int, extra Bytes) *table {
	g := *f
	g.nodes = slices.Clone(f.nodes)
	n := &g.nodes[i]
	n.Devices = slices.Clone(n.Devices)
	at := -1
	for k := range n.Devices {
		d := &n.Devices[k]
		if _, ok := d.rate(f.model.ComputeDType, f.model.Tokens); !ok || !f.gainsFromMemory(d) {
			continue
		}
		c := f.problem.Constraints
		if at < 0 || (d.Kind == KindGPU && n.Devices[at].Kind == KindCPU) ||
			(d.Kind == n.Devices[at].Kind && d.available(c) > n.Devices[at].available(c)) {
			at = k
		}
	}
	if at >= 0 {
		n.Devices[at].Allocatable += extra
	}
	return newTable(shapeOf(g.model), g.nodeConfigs(i, g.model.maxBoundary()))
}
