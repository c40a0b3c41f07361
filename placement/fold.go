// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"slices"
	"strings"
)

// A model with three or more runs is folded into one or two regions whose blocks differ. The cost of a stage
// then depends on where its blocks lie. Using the most expensive possibility gives a plan that fits, and using
// the cheapest gives a lower bound. The plan is finally priced with the real blocks.

// maxRuns allows a recorded model one run for each block.
const maxRuns = 1024

// fold maps the runs of a model with three or more runs onto the two regions of the search.
type fold struct {
	isUpperBound bool
	runs         []Run
	kinds        []Cost       // the distinct blocks
	of           []int        // the kind of every block
	width        int          // cells per row
	stages       [roles][]mix // by cell: the distinct mixes that a stage may consist of
}

// mix lists numbers of blocks of each kind.
type mix [][]int

// folded returns the model with at most two runs. Merged blocks take the highest costs if isUpperBound is set, and
// otherwise the lowest.
func (m Model) folded(isUpperBound bool) Model {
	if len(m.Runs) <= 2 {
		return m
	}
	out := m
	f := &fold{isUpperBound: isUpperBound, runs: m.Runs}
	f.classifyBlocks()
	out.fold = f
	if at := m.regionBorder(); at > 0 {
		out.Runs = []Run{foldRuns(m.Runs[:at], isUpperBound), foldRuns(m.Runs[at:], isUpperBound)}
	} else {
		out.Runs = []Run{foldRuns(m.Runs, isUpperBound)}
	}
	f.listMixes(shapeOf(out))
	return out
}

// maxKinds limits the kinds of blocks, and with them the search for the blocks to offload.
const maxKinds = 4

// classifyBlocks finds the distinct kinds of blocks. If there are too many, it merges the most similar ones.
func (f *fold) classifyBlocks() {
	var of []int // by run
	for _, r := range f.runs {
		k := slices.Index(f.kinds, r.Block)
		if k < 0 {
			k, f.kinds = len(f.kinds), append(f.kinds, r.Block)
		}
		of = append(of, k)
	}
	for len(f.kinds) > maxKinds {
		a, b, minimum := 0, 1, math.Inf(1)
		for i := range f.kinds {
			for j := range i {
				if d := blockDistance(f.kinds[j], f.kinds[i]); d < minimum {
					a, b, minimum = j, i, d
				}
			}
		}
		f.kinds[a] = f.kinds[a].joined(f.kinds[b], f.isUpperBound)
		f.kinds = slices.Delete(f.kinds, b, b+1)
		for r, k := range of {
			if k == b {
				of[r] = a
			} else if k > b {
				of[r]--
			}
		}
	}
	for r, k := range of {
		f.of = append(f.of, slices.Repeat([]int{k}, f.runs[r].Count)...)
	}
}

// blockDistance returns how much two kinds of blocks differ.
func blockDistance(a, b Cost) float64 {
	apart := func(x, y float64) float64 { return math.Abs(x-y) / max(x, y, 1) }
	return apart(float64(a.Weights), float64(b.Weights)) + apart(a.Linear+a.Attention, b.Linear+b.Attention) + apart(float64(a.Scratch), float64(b.Scratch))
}

// listMixes lists the mixes of blocks that a stage may consist of, for every number of blocks of each region.
// The first stage begins with the model, the last ends with it, and a stage in both regions contains their
// border.
func (f *fold) listMixes(s shape) {
	n := len(f.of)
	f.width = s.width()
	before := make([][]int, n+1) // number of blocks of each kind before each block
	before[0] = make([]int, len(f.kinds))
	for i, k := range f.of {
		before[i+1] = slices.Clone(before[i])
		before[i+1][k]++
	}
	for r := range role(roles) {
		f.stages[r] = make([]mix, s.cells())
		for x := 0; x <= s.n1; x++ {
			for y := 0; y <= s.n2; y++ {
				from, to := 0, s.n1-x
				switch {
				case r&first != 0:
					to = 0
				case r&last != 0:
					from, to = n-x-y, n-x-y
				case x > 0 && y > 0:
					from = to
				case y > 0:
					from, to = s.n1, n-y
				}
				var all mix
				for at := from; at <= to; at++ {
					all = all.with(before[at], before[at+x+y])
				}
				f.stages[r][x*f.width+y] = all
			}
		}
	}
}

// with adds the difference of two prefix counts, unless m already has it.
func (m mix) with(from, to []int) mix {
	found := slices.ContainsFunc(m, func(c []int) bool {
		for k := range c {
			if c[k] != to[k]-from[k] {
				return false
			}
		}
		return true
	})
	if found {
		return m
	}
	c := make([]int, len(to))
	for k := range c {
		c[k] = to[k] - from[k]
	}
	return append(m, c)
}

// within returns the number of blocks of each kind among count blocks, starting at block at.
func (f *fold) within(at, count int) []int {
	out := make([]int, len(f.kinds))
	for _, k := range f.of[at : at+count] {
		out[k]++
	}
	return out
}

// regionBorder returns the run with which the second region begins. It is chosen so that the blocks of a region
// differ least in work, then in weights. It is 0, for one region, if two would not be much more uniform, as
// when kinds of blocks alternate.
func (m Model) regionBorder() int {
	work := func(c Cost) float64 { return c.Linear + c.Attention }
	weights := func(c Cost) float64 { return float64(c.Weights) }
	waste := func(runs []Run, of func(Cost) float64) float64 {
		maximum, sum := 0.0, 0.0
		for _, r := range runs {
			maximum = max(maximum, of(r.Block))
		}
		for _, r := range runs {
			sum += float64(r.Count) * (maximum - of(r.Block))
		}
		return sum
	}
	best, minimum, light := 1, math.Inf(1), math.Inf(1)
	for at := 1; at < len(m.Runs); at++ {
		w := waste(m.Runs[:at], work) + waste(m.Runs[at:], work)
		l := waste(m.Runs[:at], weights) + waste(m.Runs[at:], weights)
		if w < minimum || (w == minimum && l < light) {
			best, minimum, light = at, w, l
		}
	}
	if all := waste(m.Runs, work); all == 0 || minimum > all/2 {
		return 0
	}
	return best
}

func foldRuns(runs []Run, isUpperBound bool) Run {
	out := runs[0]
	names := []string{runs[0].Name}
	bytes := func(a, b Bytes) Bytes {
		if isUpperBound {
			return max(a, b)
		}
		return min(a, b)
	}
	flops := func(a, b float64) float64 {
		if isUpperBound {
			return max(a, b)
		}
		return min(a, b)
	}
	read := func(c Cost) Bytes {
		if c.Staging > 0 {
			return c.Staging
		}
		return c.Weights
	}
	touched := read(runs[0].Block)
	for _, r := range runs[1:] {
		names = append(names, r.Name)
		out.Count += r.Count
		out.Boundary = bytes(out.Boundary, r.Boundary)
		a, b := &out.Block, r.Block
		kept := bytes(a.Weights-a.MinorWeights, b.Weights-b.MinorWeights)
		a.Weights, a.Staging, a.DequantiseBytes = bytes(a.Weights, b.Weights), bytes(a.Staging, b.Staging), bytes(a.DequantiseBytes, b.DequantiseBytes)
		a.Linear, a.Attention, a.Issue = flops(a.Linear, b.Linear), flops(a.Attention, b.Attention), flops(a.Issue, b.Issue)
		a.Elementwise, a.Scratch, a.Collective = bytes(a.Elementwise, b.Elementwise), bytes(a.Scratch, b.Scratch), bytes(a.Collective, b.Collective)
		a.MinorWeights, a.Repeated = a.Weights-kept, bytes(a.Repeated, b.Repeated)
		a.Cache = bytes(a.Cache, b.Cache)
		a.Query, a.KeyValue = bytes(a.Query, b.Query), bytes(a.KeyValue, b.KeyValue)
		a.Coded.Codes, a.Coded.Linear = bytes(a.Coded.Codes, b.Coded.Codes), flops(a.Coded.Linear, b.Coded.Linear)
		a.Coded.Elementwise = bytes(a.Coded.Elementwise, b.Coded.Elementwise)
		touched = bytes(touched, read(b))
	}
	// A product reads Staging, or Weights if nothing is staged. Keep that amount an upper or lower bound too.
	switch c := &out.Block; {
	case isUpperBound && c.Staging > 0:
		c.Staging = max(c.Staging, touched)
	case !isUpperBound && c.Staging == 0:
		c.Weights = min(c.Weights, touched)
		c.MinorWeights = min(c.MinorWeights, c.Weights)
	}
	out.Name = strings.Join(names, "+")
	return out
}

// joined returns the maximum of two costs in every field if isUpperBound is set, and otherwise the minimum.
func (c Cost) joined(o Cost, isUpperBound bool) Cost {
	a := Run{Count: 1, Block: c}
	return foldRuns([]Run{a, {Count: 1, Block: o}}, isUpperBound).Block
}

// spread returns the number of blocks of each real run among count blocks, starting at block at.
func (m Model) spread(at, count int) []int {
	runs := m.Runs
	if m.fold != nil {
		runs = m.fold.runs
	}
	out := make([]int, len(runs))
	for i, r := range runs {
		n := min(max(r.Count-at, 0), count)
		out[i] = n
		count -= n
		at = max(at-r.Count, 0)
	}
	return out
}

// lowerBounds returns the search space that gives lower bounds for a folded model. It is priced once and shared
// by all search spaces derived from this one.
func (f *searchSpace) lowerBounds() *searchSpace {
	if f.lowerBoundSpace.space == nil {
		m := f.model
		m.Runs, m.fold = m.fold.runs, nil
		f.lowerBoundSpace.space = newPricedSearchSpace(f.problem, f.nodes, m.folded(false))
	}
	g := *f.lowerBoundSpace.space
	g.lostNodes, g.onlyClass, g.noRemoteMemory = f.lostNodes, f.onlyClass, f.noRemoteMemory
	return &g
}

// lazySpace holds the search space for lower bounds, once it has been needed.
type lazySpace struct{ space *searchSpace }

// priceFolded is [engine.price] for a stage that may be made of several mixes of blocks.
func (e *engine) priceFolded(all mix, r role) (stageCost, bool) {
	var best stageCost
	found := false
	for _, count := range all {
		c, ok := e.priceMix(count, r)
		if !ok && e.fold.isUpperBound {
			return c, false
		}
		if ok && (!found || (c.total() > best.total()) == e.fold.isUpperBound) {
			best, found = c, true
		}
	}
	return best, found
}

// priceMix is [engine.price] for count[k] blocks of each kind k.
func (e *engine) priceMix(count []int, r role) (stageCost, bool) {
	if e.seqGroup != nil {
		return e.seqGroup.price(r, func(s *engine) (stageCost, bool) { return s.priceMix(count, r) })
	}
	var s seconds
	var weights, caches, slot, scratch Bytes
	add := func(p share, n int) {
		s, weights = s.plus(p.times(n)), weights+Bytes(n)*p.weights
		caches += Bytes(n) * p.cache
		slot, scratch = max(slot, p.staging), max(scratch, p.scratch)
	}
	for k, n := range count {
		if n > 0 {
			add(e.kinds[k], n)
		}
	}
	if r&first != 0 {
		add(e.head, 1)
	}
	if r&last != 0 {
		add(e.tail, 1)
	}
	c := stageCost{compute: s.compute, expansion: s.expansion, peak: weights + caches + slot + scratch*e.inFlight, weights: weights}
	if slot > 0 {
		c.slots = 1
	}
	if e.manual != nil {
		return e.priceManual(c)
	}
	if c.peak > e.available {
		return e.streamedMix(c, count)
	}
	if slot > 0 && s.expansion > 0 && e.overlap && e.slots > 1 && c.peak+slot <= e.available {
		c.slots, c.peak, c.expansion = 2, c.peak+slot, max(0, s.expansion-s.compute)
	}
	return c, true
}

func (e *engine) streamedMix(c stageCost, count []int) (stageCost, bool) {
	if e.strict || len(e.sources) == 0 {
		return c, false
	}
	best, ok, blocks := c, false, 0
	for _, n := range count {
		blocks += n
	}
	for ring := 2; ring >= 1; ring-- {
		k := e.minStreamedMix(c.peak-e.available, ring, count)
		if k == nil {
			continue
		}
		bytes, slot := e.bytes(k)
		t := c
		t.ring, t.mix, t.bytes, t.stream = ring, k, bytes, e.streamSeconds(bytes)
		if math.IsInf(t.stream, 1) {
			continue
		}
		for _, n := range k {
			t.streamed[1] += n
		}
		t.weights -= bytes
		t.peak += Bytes(ring)*slot - bytes
		if t.stall = t.stream; ring == 2 {
			t.stall = max(0, max(t.stream, e.sharedLinkSeconds(bytes, blocks))-(c.compute+c.expansion))
		}
		if !ok || t.total() < best.total() {
			best, ok = t, true
		}
	}
	return best, ok
}

// bytes returns the total weights of count[k] blocks of each kind k, and the weights of the largest such block.
func (e *engine) bytes(count []int) (all, largest Bytes) {
	for k, n := range count {
		if n > 0 {
			all, largest = all+Bytes(n)*e.kinds[k].weights, max(largest, e.kinds[k].weights)
		}
	}
	return all, largest
}

// minStreamedMix is [engine.minStreamed] for any number of kinds.
func (e *engine) minStreamedMix(over Bytes, ring int, count []int) []int {
	best := Bytes(math.MaxInt64)
	var found []int
	k, later := make([]int, len(count)), make([]Bytes, len(count))
	for i := len(count) - 1; i > 0; i-- {
		later[i-1] = later[i] + Bytes(count[i])*e.kinds[i].weights
	}
	var try func(i int, freed, slot Bytes)
	try = func(i int, freed, slot Bytes) {
		if freed >= best {
			return
		}
		if slot > 0 && freed >= over+Bytes(ring)*slot {
			best, found = freed, slices.Clone(k)
			return // offloading more blocks only streams more bytes
		}
		if i == len(count) {
			return
		}
		try(i+1, freed, slot)
		w, minimum := e.kinds[i].weights, Bytes(1)
		if w > 0 { // With fewer, even all blocks of the later kinds would not suffice.
			minimum = max(minimum, (over+Bytes(ring)*max(slot, w)-freed-later[i])/w)
		}
		for n := minimum; n <= Bytes(count[i]) && freed+n*w < best; n++ {
			k[i] = int(n)
			try(i+1, freed+n*w, max(slot, w))
		}
		k[i] = 0
	}
	try(0, 0, 0)
	return found
}
