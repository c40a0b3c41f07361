// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"slices"
)

// relaxation is the Lagrangian relaxation that prunes the search. It keeps the number of blocks and every hop
// exact, but forgets to which run a block belongs. A host that takes k blocks takes the cheapest mixture, in
// which a block of region 1 earns price, the Lagrange multiplier. Head and tail cost at least their minimum
// over all hosts.
type relaxation struct {
	price       float64
	first, last float64
	value       float64     // lower bound on any pipeline within the limit
	ahead       [][]float64 // per table: minimum cost for the later hosts to take m more blocks, including hops
	behind      [][]float64 // per table: the same for the earlier hosts, of which the first pays no hop
}

// relax evaluates the relaxation at a price.
func (q *search) relax(price float64) *relaxation {
	n := q.shape.n1 + q.shape.n2
	r := &relaxation{price: price}
	r.first, r.last = q.head, q.tail
	for _, c := range q.classes {
		c.mix(q.shape, price)
	}
	tables := len(q.steps) + 1
	q.budget.spend((len(q.classes)*q.shape.cells() + tables*n*n/2) / 4) // Both loops are tight.
	r.ahead = unreached(tables, n+1)
	r.ahead[tables-1][0] = 0
	for i := range slices.Backward(q.steps) {
		q.fillSuffixBounds(r, i)
	}
	root := math.Inf(1)
	for i, st := range q.steps {
		mixed, after := st.host.mixed, r.ahead[i+1]
		for k := 1; k <= n; k++ {
			root = min(root, mixed[k]+after[n-k])
		}
	}
	r.value = root + price*float64(q.shape.n1) + r.first + r.last
	return r
}

// fillSuffixBounds computes lower bounds for the hosts from turn i on.
func (q *search) fillSuffixBounds(r *relaxation, i int) {
	st := q.steps[i]
	after := r.ahead[i+1]
	out := r.ahead[i]
	// The turn of a whole island comes after those of its members. A plan that is before the first member may use
	// either the members or the whole.
	copy(out, after)
	if st.join < 0 {
		grow(out, after, st.host.mixed, st.host.hop)
		if q.opens(i) {
			whole := q.steps[q.wholeOf(i)]
			grow(out, r.ahead[q.wholeOf(i)+1], whole.host.mixed, whole.host.hop)
		}
	}
}

// grow relaxes out with each number of blocks on one host, added to the costs of the other hosts.
func grow(out, others, mixed []float64, hop float64) {
	for k := 1; k < len(mixed); k++ {
		c := mixed[k] + hop
		if math.IsInf(c, 1) {
			continue
		}
		o := others[:len(out)-k]
		t := out[k:][:len(o)]
		for m, v := range o {
			if v+c < t[m] {
				t[m] = v + c
			}
		}
	}
}

// opens reports whether turn i is the first member of an island that can be used as a whole.
func (q *search) opens(i int) bool {
	w := q.wholeOf(i)
	return w >= 0 && q.steps[w].from == i
}

// wholeOf returns the turn of the whole island that contains turn i's host, or -1.
func (q *search) wholeOf(i int) int { return q.wholes[q.steps[i].after] }

// unreached returns a table that is filled with +Inf.
func unreached(rows, columns int) [][]float64 {
	flat := make([]float64, rows*columns)
	for i := range flat {
		flat[i] = math.Inf(1)
	}
	out := make([][]float64, rows)
	for i := range out {
		out[i], flat = flat[:columns], flat[columns:]
	}
	return out
}

// fillPrefixBounds computes lower bounds for the hosts before each table, at the multiplier that was used last.
func (q *search) fillPrefixBounds(r *relaxation) {
	r.behind = unreached(len(q.steps)+1, q.shape.n1+q.shape.n2+1)
	r.behind[0][0] = 0
	for _, st := range q.steps {
		stay := st.from
		if st.join >= 0 {
			stay = st.join
		}
		out := r.behind[st.to]
		copy(out, r.behind[stay])
		from := r.behind[st.from]
		for k := 1; k < len(out); k++ {
			if v := st.host.mixed[k]; v < out[k] {
				out[k] = v // the first host pays no hop
			}
		}
		for m := 1; m < len(out); m++ {
			if math.IsInf(from[m], 1) {
				continue
			}
			for k := 1; m+k < len(out); k++ {
				if v := from[m] + st.host.mixed[k] + st.host.hop; v < out[m+k] {
					out[m+k] = v
				}
			}
		}
	}
}

// mix computes the minimum cost of k blocks from any regions, where each block of region 1 earns price.
func (c *class) mix(s shape, price float64) {
	n := s.n1 + s.n2
	if c.mixed == nil {
		c.mixed = make([]float64, n+1)
	}
	for k := range c.mixed {
		c.mixed[k] = math.Inf(1)
	}
	w := s.width()
	for x := 0; x <= s.n1; x++ {
		worth := price * float64(x)
		row := c.cost[0][x*w : x*w+c.top[0][x]+1]
		out := c.mixed[x:][:len(row)]
		for y, t := range row {
			if t-worth < out[y] {
				out[y] = t - worth
			}
		}
	}
	c.mixed[0] = math.Inf(1)
}

// ends returns the minimum seconds that the head and the tail add to any part on any host.
func (q *search) ends() (head, tail float64) {
	head, tail = math.Inf(1), math.Inf(1)
	for _, c := range q.classes {
		for cell := range c.cost[0] {
			for _, r := range []role{0, last} {
				if t := c.cost[r|first][cell] - c.cost[r][cell]; t < head {
					head = t
				}
			}
			for _, r := range []role{0, first} {
				if t := c.cost[r|last][cell] - c.cost[r][cell]; t < tail {
					tail = t
				}
			}
		}
	}
	if math.IsInf(head, 0) || math.IsNaN(head) {
		head = 0
	}
	if math.IsInf(tail, 0) || math.IsNaN(tail) {
		tail = 0
	}
	return max(head, 0), max(tail, 0)
}

// tunedRelaxation returns the relaxation at the best multiplier that a few steps find. The bound is concave in
// the multiplier. Results are cached by limit.
func (q *search) tunedRelaxation() *relaxation {
	if price, ok := q.prices[q.busiest]; ok {
		q.price = price
		return q.relax(price)
	}
	best := q.relax(q.price)
	if q.shape.n1 > 0 && !math.IsInf(best.value, 1) {
		step := q.stride
		if step == 0 {
			step = 0.25 * best.value / float64(q.shape.n1+q.shape.n2)
		}
		for range 12 {
			if up := q.relax(best.price + step); up.value > best.value {
				best = up
				step *= 1.6
				continue
			}
			if down := q.relax(best.price - step); down.value > best.value {
				best = down
				step *= 1.6
				continue
			}
			if step /= 4; step*float64(q.shape.n1) < 6e-3*math.Abs(best.value) {
				break
			}
		}
		q.stride = step
	}
	q.price, q.prices[q.busiest] = best.price, best.price
	return best
}
