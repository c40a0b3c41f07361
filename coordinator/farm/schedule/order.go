// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import "container/heap"

// pricer computes the cost of prompts for fair shares: their seconds on an average
// worker, so that a client does not pay for getting a slow one.
type pricer struct {
	times                  *Times
	stepFactor, restFactor float64
}

// minPrice keeps prompts that take no time from being free.
const minPrice = 0.01

func (t *Times) newPricer() pricer {
	p := pricer{times: t}
	_, p.stepFactor = t.Tables[stepTable].summarise()
	_, p.restFactor = t.Tables[restTable].summarise()
	return p
}

func (p pricer) price(work Work) float64 {
	step, rest := p.times.Tables[stepTable].Rows[work.Kind], p.times.Tables[restTable].Rows[work.Kind]
	if step == nil && rest == nil {
		return max(p.times.Typical, minPrice)
	}
	seconds := 0.0
	if step != nil {
		seconds += step.Base * p.stepFactor * float64(max(work.Steps, 1))
	}
	if rest != nil {
		seconds += rest.Base * p.restFactor
	}
	return max(seconds, minPrice)
}

// cursor is a position in a lane.
type cursor struct {
	prompts []*Prompt // the remaining ones, never empty
	lane    int       // index in Snapshot.states
	weight  float64
	// finish is the virtual time at which the client's previous prompt ends.
	finish float64
}

// merge yields the prompts of all lanes in queue order. It is a heap of cursors.
type merge struct {
	cursors []cursor
	clock   float64
	pricer  pricer
}

func (q *Queue) newMerge() *merge {
	m := &merge{cursors: make([]cursor, 0, len(q.lanes)), clock: q.clock, pricer: q.times.newPricer()}
	for _, l := range q.lanes {
		l.sort()
		m.cursors = append(m.cursors, cursor{prompts: l.prompts, weight: l.weight, finish: l.finish})
	}
	heap.Init(m)
	return m
}

// peek returns the next prompt, or nil at the end.
func (m *merge) peek() *Prompt {
	if len(m.cursors) == 0 {
		return nil
	}
	return m.cursors[0].prompts[0]
}

// startTag returns the virtual time at which the next prompt starts.
func (m *merge) startTag() float64 { return max(m.cursors[0].finish, m.clock) }

// advance moves past the next prompt. A prompt that cannot run is not charged.
func (m *merge) advance(isCharged bool) {
	c := &m.cursors[0]
	if isCharged && len(m.cursors) > 1 {
		c.finish = m.startTag() + m.pricer.price(c.prompts[0].Work)/c.weight
	}
	if c.prompts = c.prompts[1:]; len(c.prompts) == 0 {
		heap.Pop(m)
	} else if len(m.cursors) > 1 {
		heap.Fix(m, 0)
	}
}

// skipWhile moves past the next prompt and the blocked prompts that follow it in its lane.
func (m *merge) skipWhile(isBlocked func(*Prompt) bool) {
	c := &m.cursors[0]
	for len(c.prompts) > 1 && isBlocked(c.prompts[1]) {
		c.prompts = c.prompts[1:]
	}
	m.advance(false)
}

// Len implements heap.Interface.
func (m *merge) Len() int { return len(m.cursors) }

// Less implements heap.Interface.
func (m *merge) Less(i, j int) bool {
	a, b := &m.cursors[i], &m.cursors[j]
	if a.finish != b.finish {
		return a.finish < b.finish
	}
	// Number orders only a client's own prompts, so that `front` gains no turn.
	return a.prompts[0].Sequence < b.prompts[0].Sequence
}

// Swap implements heap.Interface.
func (m *merge) Swap(i, j int) { m.cursors[i], m.cursors[j] = m.cursors[j], m.cursors[i] }

// Push implements heap.Interface.
func (m *merge) Push(x any) {
	if c, ok := x.(cursor); ok {
		m.cursors = append(m.cursors, c)
	}
}

// Pop implements heap.Interface. It drops the last cursor and returns nil.
func (m *merge) Pop() any {
	m.cursors = m.cursors[:len(m.cursors)-1]
	return nil
}
