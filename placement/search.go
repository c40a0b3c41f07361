// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"math"
	"slices"
)

// search finds the cheapest pipeline by dynamic programming over units sorted by their hop times. One search
// serves many limits on the bottleneck and many bounds on the total time.
type search struct {
	shape   shape
	auto    *automaton
	units   []unit
	classes []*class
	maximum int // maximum number of nodes, or 0 for no limit
	budget  *Budget

	busiest float64 // the bottleneck limit for which the classes' costs were computed
	whole   bool    // these costs cover all roles
	layers  int
	steps   []layerStep // one turn per host, in order
	live    [][]state   // per table: the states that can still meet the bound
	wholes  []int       // per unit: the turn of its whole island, or -1
	price   float64     // Lagrange multiplier of the last tuned relaxation
	stride  float64     // initial step size of the next search for a multiplier
	head    float64     // minimum seconds that the head adds to a part; tail is alike
	tail    float64
	relaxed *relaxation
	bound   float64   // of the current pass
	rest    []float64 // per set, for the current turn; see [search.open]
	others  []float64
	offers  [roles][kinds][]offer // parts of the current turn's host
	now     []float64             // values of the current turn's live states
	stamp   []int32               // the turn in which a state was last listed
	turn    int32
	prices  map[float64]float64 // tuned multipliers, by bottleneck limit
}

// layerStep is one host's turn in the dynamic program, which extends table from into table to. For a whole island,
// join is the table after its members, which is merged into the result.
type layerStep struct {
	host     *host
	from, to int
	join     int // index of another table to merge into to, or -1
	after    int // suffix index of the units that follow
}

// choice is one host's part of the found pipeline, in pipeline order.
type choice struct {
	host *host
	x, y int
	role role
}

// maxStates bounds the states of one table.
const maxStates = 1 << 26

// TooLargeError reports that the search would exceed its memory limit.
type TooLargeError struct {
	Hosts, Cells, MaxNodes int
}

func (e *TooLargeError) Error() string {
	return fmt.Sprintf("placing over %d nodes with %d combinations of blocks and max nodes %d needs too much memory: exclude nodes or lower max nodes", e.Hosts, e.Cells, e.MaxNodes)
}

func newSearch(s shape, auto *automaton, units []unit, maximum int) (*search, error) {
	q := &search{shape: s, auto: auto, units: units, maximum: maximum, layers: 1, busiest: math.NaN(), prices: map[float64]float64{}}
	sortUnits(units)
	seen := map[*class]bool{}
	hosts := 0
	for _, u := range units {
		for _, h := range u.hosts() {
			hosts += len(h.nodes)
			if !seen[h.class] {
				seen[h.class] = true
				q.classes = append(q.classes, h.class)
			}
		}
	}
	if maximum > 0 && maximum < hosts {
		q.layers = maximum + 1
	}
	q.order()
	if q.layers*len(auto.sets)*s.cells() > maxStates {
		return nil, &TooLargeError{hosts, s.cells(), maximum}
	}
	return q, nil
}

// order lists the hosts' turns. Table 0 is empty, and each turn adds one table.
func (q *search) order() {
	at := 0
	for i, u := range q.units {
		start := at
		q.wholes = append(q.wholes, -1)
		for _, h := range u.members {
			q.steps = append(q.steps, layerStep{host: h, from: at, to: len(q.steps) + 1, join: -1, after: i})
			at = len(q.steps)
		}
		if u.whole != nil {
			q.steps = append(q.steps, layerStep{host: u.whole, from: start, to: len(q.steps) + 1, join: at, after: i})
			q.wholes[i] = len(q.steps) - 1
			at = len(q.steps)
		}
	}
}

func (q *search) at(layer, set, cell int) int {
	return (layer*len(q.auto.sets)+set)*q.shape.cells() + cell
}

// limit computes the costs of all classes for a limit on the bottleneck. It does so for all roles if whole is set,
// and otherwise only for a middle stage.
func (q *search) limit(busiest float64, whole bool) {
	if q.busiest == busiest && (q.whole || !whole) {
		return
	}
	for _, c := range q.classes {
		for r := range role(roles) {
			if r > 0 && !whole {
				break
			}
			c.limit(q.shape, busiest, r)
			q.budget.spend(q.shape.cells())
		}
	}
	q.busiest, q.whole = busiest, whole
	if q.head, q.tail = 0, 0; whole {
		q.head, q.tail = q.ends()
	}
}

// lowerBound returns a lower bound on the total time of any pipeline within a bottleneck limit.
func (q *search) lowerBound(busiest float64) float64 {
	q.limit(busiest, false)
	return q.tunedRelaxation().value
}

// cheapestBelow returns the cheapest pipeline within a bottleneck limit whose total time is at most bound. It
// returns nil if there is none.
func (q *search) cheapestBelow(busiest, bound float64) (float64, []choice) {
	if q.lowerBound(busiest) > bound {
		return math.Inf(1), nil
	}
	q.limit(busiest, true)
	q.relaxed = q.relax(q.price)
	q.fillPrefixBounds(q.relaxed)
	lower := q.relaxed.value
	if lower > bound {
		return math.Inf(1), nil
	}
	for slack := 0.001; ; slack *= 2 {
		guess := bound
		if slack < 4 && lower > 0 {
			guess = min(bound, lower*(1+slack))
		}
		v, c := q.pass(guess)
		if c != nil {
			return v, c
		}
		if guess == bound {
			return math.Inf(1), nil
		}
	}
}

// state is a state of the dynamic program that can still meet the bound, with its cost so far.
type state struct {
	at int32
	v  float64
}

// pass runs the dynamic program once over the hosts, and prunes the states that cannot meet bound.
func (q *search) pass(bound float64) (float64, []choice) {
	q.bound = bound + 1e-11*math.Abs(bound)
	if q.live == nil {
		size := q.layers * len(q.auto.sets) * q.shape.cells()
		q.live = make([][]state, len(q.steps)+1)
		q.stamp, q.now = make([]int32, size), make([]float64, size)
	}
	q.live[0] = append(q.live[0][:0], state{0, 0})
	for i, st := range q.steps {
		q.pruneParts(i)
		q.open(i + 1)
		q.skipHost(i+1, st.stay())
		q.addHost(i, st)
		q.budget.spend(roles*q.shape.cells()/2 + stageWork*len(q.live[st.from]))
	}
	best, layer := math.Inf(1), 0
	for _, s := range q.live[len(q.steps)] {
		if k, set, cell := q.decode(s.at); set == 1 && cell == q.shape.cells()-1 && s.v < best {
			best, layer = s.v, k
		}
	}
	if best > q.bound || math.IsInf(best, 1) {
		return math.Inf(1), nil
	}
	return best, q.backtrack(layer)
}

// decode returns the layer, set and cell of a state.
func (q *search) decode(at int32) (layer, set, cell int) {
	cells, sets := q.shape.cells(), len(q.auto.sets)
	return int(at) / cells / sets, int(at) / cells % sets, int(at) % cells
}

// stay returns the table of the plans that omit this turn's host.
func (st layerStep) stay() int {
	if st.join >= 0 {
		return st.join
	}
	return st.from
}

// offer is a part that has survived pruning.
type offer struct {
	cost, net float64 // net is cost minus the multiplier for each block of region 1
	x, y      int32
}

// pruneParts lists, for a turn's host and every role, the parts with which a pipeline can still meet the bound,
// given the lower bounds of the hosts before and after it.
func (q *search) pruneParts(i int) {
	st, r, n := q.steps[i], q.relaxed, q.shape.n1+q.shape.n2
	before, after := r.behind[st.from], r.ahead[i+1]
	others := slices.Grow(q.others[:0], n+1)[:n+1] // by this host's number of blocks: the minimum cost of the other hosts, plus its own hop
	for k := 1; k <= n; k++ {
		t := after[n-k]
		for m := 1; m <= n-k; m++ {
			t = min(t, before[m]+st.host.hop+after[n-k-m])
		}
		others[k] = t + r.price*float64(q.shape.n1)
	}
	q.others = others
	w := q.shape.width()
	for role := range role(roles) {
		limit := q.bound
		if role&first == 0 {
			limit -= r.first
		}
		if role&last == 0 {
			limit -= r.last
		}
		for k := range q.offers[role] {
			q.offers[role][k] = q.offers[role][k][:0]
		}
		for x := 0; x <= q.shape.n1; x++ {
			space := limit + r.price*float64(x)
			for y, t := range st.host.cost[role][x*w : x*w+st.host.top[role][x]+1] {
				if x+y > 0 && t+others[x+y] <= space {
					k := kindOf(x, y)
					q.offers[role][k] = append(q.offers[role][k], offer{t, t - r.price*float64(x), int32(x), int32(y)})
				}
			}
		}
	}
}

// open computes, for table i, a lower bound on each set's remaining cost other than blocks: the missing head and
// tail, and the hops that join its pieces.
func (q *search) open(i int) {
	hop := 0.0
	if i < len(q.steps) {
		hop = q.steps[i].host.hop
	}
	q.rest = slices.Grow(q.rest[:0], len(q.auto.sets))[:len(q.auto.sets)]
	for set := range q.rest {
		a := q.auto.lacks[set]
		t := float64(a.pieces-1) * hop
		if a.first {
			t += q.relaxed.first
		}
		if a.last {
			t += q.relaxed.last
		}
		q.rest[set] = t
	}
}

// skipHost lists the states that omit a host and can still meet the bound.
func (q *search) skipHost(i, stay int) {
	w, r := q.shape.width(), q.relaxed
	live := q.live[i][:0]
	q.turn++
	for _, s := range q.live[stay] {
		_, set, cell := q.decode(s.at)
		d, e := q.shape.n1-cell/w, q.shape.n2-cell%w
		if set <= 1 || s.v+q.rest[set]+r.ahead[i][d+e]+r.price*float64(d) <= q.bound {
			live = append(live, s)
			q.stamp[s.at], q.now[s.at] = q.turn, s.v
		}
	}
	q.live[i] = live
}

// addHost extends the live states of a turn's table by its host.
func (q *search) addHost(i int, turn layerStep) {
	h, w := turn.host, q.shape.width()
	n1, n2 := q.shape.n1, q.shape.n2
	ahead, price := q.relaxed.ahead[i+1], q.relaxed.price
	live := q.live[i+1]
	put := func(target int, t float64) {
		if q.stamp[target] != q.turn {
			q.stamp[target] = q.turn
			live = append(live, state{at: int32(target)})
		} else if q.now[target] <= t {
			return
		}
		q.now[target] = t
	}
	for _, s := range q.live[turn.from] {
		k, set, cell := q.decode(s.at)
		if k += q.deeper(h); k >= q.layers {
			continue
		}
		d, e := n1-cell/w, n2-cell%w
		for _, st := range q.auto.out[set] {
			hops := float64(st.links) * h.hop
			if st.to == 1 {
				if d+e > 0 && kindOf(d, e) == st.kind && h.cost[st.role][d*w+e] < math.Inf(1) {
					put(q.at(k, 1, q.shape.cells()-1), s.v+(h.cost[st.role][d*w+e]+hops))
				}
				continue
			}
			slack := q.bound - s.v - hops - q.rest[st.to] - price*float64(d)
			to := q.at(k, st.to, cell)
			for _, o := range q.offers[st.role][st.kind] {
				x, y := int(o.x), int(o.y)
				if x > d || y > e || o.net+ahead[d+e-x-y] > slack {
					continue
				}
				put(to+x*w+y, s.v+(o.cost+hops))
			}
		}
	}
	for k := range live {
		live[k].v = q.now[live[k].at]
	}
	q.live[i+1] = live
}

func kindOf(x, y int) kind {
	switch {
	case y == 0:
		return inOne
	case x == 0:
		return inTwo
	default:
		return inBoth
	}
}

// deeper returns the number of layers that a host consumes. Layers count nodes if there is a limit on them.
func (q *search) deeper(h *host) int {
	if q.layers == 1 {
		return 0
	}
	return len(h.nodes)
}

// laid is a host's part with the automaton step that added it.
type laid struct {
	choice
	step step
}

// backtrack follows the tables back from the finished pipeline. It omits every host that is not needed.
func (q *search) backtrack(layer int) []choice {
	var order []laid
	set, cell, at := 1, q.shape.cells()-1, len(q.steps)
	for at > 0 {
		st := q.steps[at-1]
		v, ok := q.valueAt(at, q.at(layer, set, cell))
		if !ok {
			panic("placement: a search lost a state")
		}
		if was, ok := q.valueAt(st.stay(), q.at(layer, set, cell)); ok && was == v {
			at = st.stay()
			continue
		}
		deeper := q.deeper(st.host)
		l, from, ok := q.origin(st.host, st.from, layer-deeper, set, cell, v)
		if !ok {
			panic("placement: a search value has no origin")
		}
		order = append(order, l)
		layer -= deeper
		set, cell, at = l.step.from, from, st.from
	}
	slices.Reverse(order)
	return q.assemble(order)
}

func (q *search) valueAt(table, at int) (float64, bool) {
	for _, s := range q.live[table] {
		if int(s.at) == at {
			return s.v, true
		}
	}
	return 0, false
}

// origin finds the state and the step that gave a value.
func (q *search) origin(h *host, table, layer, set, cell int, v float64) (laid, int, bool) {
	w := q.shape.width()
	for _, s := range q.live[table] {
		k, from, was := q.decode(s.at)
		x, y := cell/w-was/w, cell%w-was%w
		if k != layer || x < 0 || y < 0 || x+y == 0 {
			continue
		}
		for _, st := range q.auto.out[from] {
			if st.to != set || kindOf(x, y) != st.kind {
				continue
			}
			hops := float64(st.links) * h.hop
			if s.v+(h.cost[st.role][x*w+y]+hops) == v {
				return laid{choice{h, x, y, st.role}, st}, was, true
			}
		}
	}
	return laid{}, 0, false
}

// assemble replays the steps into the pipeline's order.
func (q *search) assemble(order []laid) []choice {
	open := make([][]choice, len(pieces())+1)
	for _, l := range order {
		made := []choice{l.choice}
		ends := ends(l)
		if l.step.left != none {
			made = append(slices.Clone(open[l.step.left]), made...)
			open[l.step.left] = nil
			ends.left = pieces()[l.step.left].left
		}
		if l.step.right != none {
			made = append(made, open[l.step.right]...)
			open[l.step.right] = nil
			ends.right = pieces()[l.step.right].right
		}
		i := slices.Index(pieces(), ends)
		if i < 0 {
			i = len(pieces())
		}
		open[i] = made
	}
	return open[len(pieces())]
}

func ends(l laid) piece {
	p := piece{one, two}
	if l.step.kind == inTwo {
		p.left = two
	}
	if l.step.kind == inOne {
		p.right = one
	}
	if l.role&first != 0 {
		p.left = closed
	}
	if l.role&last != 0 {
		p.right = closed
	}
	return p
}
