// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"math"
)

// kind returns Kind, or ObjectiveLatency if it is empty.
func (o Objective) kind() ObjectiveKind {
	if o.Kind == "" {
		return ObjectiveLatency
	}
	return o.Kind
}

func (o Objective) size() int { return max(o.Size, 1) }

// String returns a text such as "latency" or "batch of 4".
func (o Objective) String() string {
	if o.kind() == ObjectiveBatch {
		return fmt.Sprintf("batch of %d", o.size())
	}
	return string(o.kind())
}

const maxBatch = 1024

func (o Objective) validate() error {
	switch o.kind() {
	case ObjectiveLatency, ObjectivePair, ObjectiveThroughput:
		if o.Size > 1 {
			return &ConstraintError{fmt.Sprintf("objective %s has no size; a batch of %d is objective batch", o.kind(), o.Size)}
		}
	case ObjectiveBatch:
		if o.Size < 0 || o.Size > maxBatch {
			return &ConstraintError{fmt.Sprintf("a batch of %d: must be 1 to %d", o.Size, maxBatch)}
		}
	default:
		return &ConstraintError{fmt.Sprintf("objective %q: want latency, pair, batch or throughput", string(o.Kind))}
	}
	return nil
}

// mode is the objective of a single pipeline: s + weight*x, or x alone, where s is its total time and x its
// bottleneck.
type mode struct {
	weight  float64
	busiest bool    // minimise x alone
	micro   int     // requests per micro-batch
	beat    float64 // value of the best plan so far, or 0; the search may omit pipelines that are no faster
}

// ceiling returns the value that a pipeline must stay below to be of use.
func (m mode) ceiling() float64 {
	if m.beat > 0 {
		return m.beat * (1 - proof)
	}
	return math.Inf(1)
}

// of returns the objective's value for a total time s and a bottleneck x.
func (m mode) of(s, x float64) float64 {
	if m.busiest {
		return x
	}
	return s + m.weight*x
}

// objectiveValue is the value of priced pipelines under an objective.
type objectiveValue struct {
	seconds       float64
	parts         Parts
	band          Band
	steps         []float64
	shares, micro []int
}

// pipelineValue returns the value of one pipeline in a mode.
func pipelineValue(p *priced, m mode) objectiveValue {
	v := objectiveValue{seconds: m.of(p.s, p.x), shares: []int{0}, micro: []int{m.micro}}
	if m.busiest {
		v.parts, v.band = p.bottleneck, Band{p.xLow, p.xHi}
	} else {
		v.parts, v.band = p.parts, Band{p.low + m.weight*p.xLow, p.high + m.weight*p.xHi}
		v.parts.Waiting += m.weight * p.x
		v.seconds = v.parts.Total()
	}
	v.steps = []float64{v.seconds}
	return v
}

// pipelinesValue returns the value of several pipelines over disjoint nodes.
func pipelinesValue(o Objective, pipes []*priced) objectiveValue {
	v := objectiveValue{shares: make([]int, len(pipes)), micro: make([]int, len(pipes)), steps: make([]float64, len(pipes))}
	switch o.kind() {
	case ObjectiveThroughput:
		rate, low, high := 0.0, 0.0, 0.0
		slowest := 0
		for i, p := range pipes {
			v.steps[i] = p.x
			rate += 1 / p.x
			low += 1 / p.xHi
			high += 1 / p.xLow
			if p.x > pipes[slowest].x {
				slowest = i
			}
		}
		v.seconds, v.band = 1/rate, Band{1 / high, 1 / low}
		v.parts = pipes[slowest].bottleneck.scaled(v.seconds / pipes[slowest].x)
	case ObjectiveBatch:
		return batchValue(pipes, divideBatch(o.size(), pipes))
	default:
		at := 0
		for i, p := range pipes {
			v.steps[i] = p.s
			if p.s > pipes[at].s {
				at = i
			}
		}
		v.seconds, v.parts, v.band = pipes[at].s, pipes[at].parts, Band{pipes[at].low, pipes[at].high}
	}
	return v
}

// batchValue returns the value of pipelines that divide a batch in this way.
func batchValue(pipes []*priced, shares []int) objectiveValue {
	v := objectiveValue{shares: shares, micro: make([]int, len(pipes)), steps: make([]float64, len(pipes))}
	at := 0
	for i, p := range pipes {
		v.micro[i] = 1
		if v.shares[i] > 0 {
			v.steps[i] = p.s + float64(v.shares[i]-1)*p.x
		}
		if v.steps[i] > v.steps[at] {
			at = i
		}
	}
	p, n := pipes[at], float64(v.shares[at]-1)
	v.parts = p.parts
	v.parts.Waiting += n * p.x
	v.seconds, v.band = v.parts.Total(), Band{p.low + n*p.xLow, p.high + n*p.xHi}
	return v
}

func (p Parts) plus(o Parts) Parts {
	return Parts{p.Compute + o.Compute, p.Streaming + o.Streaming, p.Hops + o.Hops, p.Waiting + o.Waiting}
}

func (p Parts) scaled(k float64) Parts {
	return Parts{p.Compute * k, p.Streaming * k, p.Hops * k, p.Waiting * k}
}

// divideBatch divides a batch by greedy list scheduling: each request goes to the pipeline that would finish it
// first.
func divideBatch(size int, pipes []*priced) []int {
	out := make([]int, len(pipes))
	for range size {
		at, best := 0, math.Inf(1)
		for i, p := range pipes {
			if t := p.s + float64(out[i])*p.x; t < best {
				at, best = i, t
			}
		}
		out[at]++
	}
	return out
}
