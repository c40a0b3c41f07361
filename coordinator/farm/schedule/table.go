// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"math"
	"slices"
)

// Bounds of the learned state. The least recently updated row or worker is evicted.
const (
	maxRows    = 1024
	maxCells   = 32768 // per table
	maxWorkers = 1024
)

const (
	// window is the number of observations after which a mean becomes a moving average.
	window = 12
	// maxSurprise limits the factor by which one observation differs from an established mean.
	maxSurprise = 3
	minSeconds  = 1e-4
	maxSeconds  = 1e6
)

// table holds one kind of duration per row (a kind of prompt, or a set of models) and
// worker. Missing cells come from a rank-one model, the row's base times the worker's
// factor, which is fitted by alternating least squares on logarithms.
type table struct {
	Rows map[uint64]*row `json:"rows"`
	// Factors is indexed by worker slot. It is 0 for a worker that was never compared.
	Factors []float64 `json:"factors"`
	Updates uint64    `json:"updates"`
}

type row struct {
	Base    float64 `json:"base"`
	Cells   []cell  `json:"cells"`
	Updated uint64  `json:"updated"`
}

type cell struct {
	Slot    int     `json:"w"`
	Seconds float64 `json:"s"`
	// Count is the number of observations, up to window. It is 0 for a suggestion.
	Count int `json:"n"`
}

func (r *row) find(slot int) (int, bool) {
	return slices.BinarySearchFunc(r.Cells, slot, func(c cell, slot int) int { return c.Slot - slot })
}

// factor returns a worker's factor, or fallback if it has none. Slot -1 has none.
func (t *table) factor(slot int, fallback float64) float64 {
	if slot < 0 || slot >= len(t.Factors) || t.Factors[slot] == 0 {
		return fallback
	}
	return t.Factors[slot]
}

// summarise returns the smallest and the mean factor, or 1 and 1 without factors.
func (t *table) summarise() (smallest, mean float64) {
	smallest = math.Inf(1)
	var sum, n float64
	for _, f := range t.Factors {
		if f > 0 {
			smallest, sum, n = min(smallest, f), sum+f, n+1
		}
	}
	if n == 0 {
		return 1, 1
	}
	return smallest, sum / n
}

// estimate returns the seconds of one cell, and false if the row is unknown.
func (t *table) estimate(key uint64, slot int) (float64, bool) {
	r := t.Rows[key]
	if r == nil {
		return 0, false
	}
	if i, ok := r.find(slot); ok {
		return r.Cells[i].Seconds, true
	}
	_, mean := t.summarise()
	return r.Base * t.factor(slot, mean), true
}

// touch returns a row, which it creates if necessary, and marks it as recently used.
func (t *table) touch(key uint64) *row {
	if t.Rows == nil {
		t.Rows = map[uint64]*row{}
	}
	r := t.Rows[key]
	if r == nil {
		r = &row{}
		t.Rows[key] = r
	}
	t.Updates++
	r.Updated = t.Updates
	return r
}

// record adds an observation. A suggestion only fills a cell without observations.
func (t *table) record(key uint64, slot int, seconds float64, isSuggestion bool) {
	seconds = clampSeconds(seconds)
	r := t.touch(key)
	i, exists := r.find(slot)
	if !exists {
		r.Cells = slices.Insert(r.Cells, i, cell{Slot: slot})
		t.evict()
	}
	c := &r.Cells[i]
	switch {
	case isSuggestion && (c.Count > 0 || c.Seconds == seconds):
		return
	case isSuggestion:
		c.Seconds = seconds
	default:
		if c.Count > 2 {
			seconds = min(seconds, max(c.Seconds*maxSurprise, 1))
		}
		c.Count = min(c.Count+1, window)
		c.Seconds += (seconds - c.Seconds) / float64(c.Count)
	}
	if r.Base > 0 {
		t.fitFactor(slot)
	}
	t.fitBase(r)
}

func clampSeconds(s float64) float64 { return min(max(s, minSeconds), maxSeconds) }

// fitFactor sets a worker's factor from the rows that it has in common with other workers.
func (t *table) fitFactor(slot int) {
	// Integers make the sum independent of the map's order.
	const precision = 1e9
	var sum, n int64
	for _, r := range t.Rows {
		if i, ok := r.find(slot); ok && len(r.Cells) > 1 {
			sum, n = sum+int64(precision*math.Log(r.Cells[i].Seconds/r.Base)), n+1
		}
	}
	if n > 0 {
		t.setFactor(slot, math.Exp(float64(sum/n)/precision))
	}
}

func (t *table) setFactor(slot int, factor float64) {
	for len(t.Factors) <= slot {
		t.Factors = append(t.Factors, 0)
	}
	t.Factors[slot] = clampSeconds(factor)
}

// fitBase sets a row's base from its cells, and gives a factor to workers that are
// compared for the first time.
func (t *table) fitBase(r *row) {
	_, mean := t.summarise()
	sum := 0.0
	for _, c := range r.Cells {
		if len(r.Cells) > 1 && t.factor(c.Slot, 0) == 0 {
			t.setFactor(c.Slot, c.Seconds/r.Base)
		}
		sum += math.Log(c.Seconds / t.factor(c.Slot, mean))
	}
	r.Base = clampSeconds(math.Exp(sum / float64(len(r.Cells))))
}

// evict deletes the least recently updated rows until the table is within its bounds.
func (t *table) evict() {
	for {
		var oldest uint64
		cells, updated := 0, uint64(math.MaxUint64)
		for key, r := range t.Rows {
			cells += len(r.Cells)
			if r.Updated <= updated {
				oldest, updated = key, r.Updated
			}
		}
		if len(t.Rows) <= maxRows && cells <= maxCells {
			return
		}
		delete(t.Rows, oldest)
	}
}

// forget deletes everything that is known about a worker.
func (t *table) forget(slot int) {
	for _, r := range t.Rows {
		if i, ok := r.find(slot); ok {
			r.Cells = slices.Delete(r.Cells, i, i+1)
		}
	}
	if slot < len(t.Factors) {
		t.Factors[slot] = 0
	}
}

func (t *table) clone() table {
	out := table{Rows: make(map[uint64]*row, len(t.Rows)), Factors: slices.Clone(t.Factors), Updates: t.Updates}
	for key, r := range t.Rows {
		out.Rows[key] = &row{Base: r.Base, Cells: slices.Clone(r.Cells), Updated: r.Updated}
	}
	return out
}

// isValid reports whether a decoded table is safe to use with that many worker slots.
func (t *table) isValid(slots int) bool {
	isInRange := func(s float64) bool { return s >= minSeconds/2 && s <= 2*maxSeconds }
	for _, r := range t.Rows {
		if r == nil || !isInRange(r.Base) {
			return false
		}
		previous := -1
		for _, c := range r.Cells {
			if c.Slot <= previous || c.Slot >= slots || c.Count < 0 || c.Count > window || !isInRange(c.Seconds) {
				return false
			}
			previous = c.Slot
		}
	}
	return len(t.Rows) <= maxRows && len(t.Factors) <= slots &&
		!slices.ContainsFunc(t.Factors, func(f float64) bool { return f != 0 && !isInRange(f) })
}
