// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"math"
	"slices"
)

// This file places sharded groups: see "Sharded groups" in doc.go.

// ShardCost is the working memory of a sharded member, on a device with its own memory. The zero value means that the
// model cannot be sharded.
type ShardCost struct {
	Fixed  Bytes // the memory that does not depend on the share
	Tokens Bytes // the buffers between pieces, for all tokens
	Window Bytes // the exchanged values of one block, for all tokens and heads
}

// WindowAt returns the size of the exchange buffer of a member that has the same share of the tokens and of the heads. The
// buffer holds all tokens of the member's heads, and the member's tokens of all other heads. A GPU has a copy in RAM.
func (c ShardCost) WindowAt(share float64) Bytes {
	return Bytes(math.Ceil(float64(c.Window) * share * (2 - share)))
}

// At returns the working memory on the device of a member with that share.
func (c ShardCost) At(share float64) Bytes {
	return c.Fixed + Bytes(math.Ceil(float64(c.Tokens)*share)) + c.WindowAt(share)
}

// maxShardCandidates is the number of devices, those with the most memory, from which sharded groups are formed.
const maxShardCandidates = 8

// ShardHeadGroups is the number of head groups that sharded members exchange, if the model's heads divide by it.
// Otherwise a plan has more groups. An engine's temporaries grow with the heads in one group.
const ShardHeadGroups = 16

// withShards returns the fastest sharded group, if that is faster than best and best shares no tokens. Otherwise it
// returns best, which may be nil.
func (s *solver) withShards(best *candidate) *candidate {
	c, f := s.problem.Constraints, s.space
	if s.perDevice != nil {
		f = s.perDevice.space
	}
	sharesTokens := func(p *priced) bool {
		return slices.ContainsFunc(p.stages, func(s Stage) bool { return len(s.Members) > 0 })
	}
	isAllowed := c.allowsSeqParallel() && c.Exchange == "" && c.KV == "" && s.problem.Objective.kind() != ObjectiveBatch
	if f.model.Shards == (ShardCost{}) || !isAllowed || best != nil && slices.ContainsFunc(best.pipes, sharesTokens) {
		return best
	}
	bound, whole := math.Inf(1), shapeOf(f.model)
	if best != nil {
		bound = best.bound
	}
	for _, nodes := range f.shardCompositions() {
		t := f.newSeqGroup(nodes, ExchangeShards)
		if f.problem.Budget.spend(groupWork); t == nil {
			continue
		}
		p, misfit := f.price([]stagePart{{f.groupEngine(t), whole.n1, whole.n2}})
		if misfit != nil {
			continue
		}
		if found := (&candidate{pipes: []*priced{p}, worth: pipelineValue(p, s.modes()[0])}); found.better(best) {
			best = found
			best.bound = min(bound, found.worth.seconds)
		}
	}
	return best
}

// shardCompositions returns the sets of nodes that may form a sharded group. In each set, at least one node cannot hold
// the buffers for all tokens.
func (f *searchSpace) shardCompositions() (out [][]int) {
	available := func(i int) Bytes {
		if d, _ := f.memberDevice(i, minGroupSize); d != nil {
			return d.available(f.problem.Constraints)
		}
		return 0
	}
	nodes := slices.DeleteFunc(f.candidateNodes(), func(i int) bool { return !f.nodes[i].Member })
	slices.SortStableFunc(nodes, func(a, b int) int { return cmp.Compare(available(b), available(a)) })
	nodes = nodes[:min(len(nodes), maxShardCandidates)]
	unsharded := f.workingMemory() + f.gatheredKVBytes() + f.minWeights()
	maximum := min(maxGroupSize, cmp.Or(f.problem.Constraints.MaxNodes, maxGroupSize))
	var choose func(chosen []int, from int)
	choose = func(chosen []int, from int) {
		if len(chosen) >= minGroupSize && available(chosen[len(chosen)-1]) < unsharded {
			out = append(out, chosen)
		}
		for k := from; k < len(nodes) && len(chosen) < maximum; k++ {
			choose(append(slices.Clone(chosen), nodes[k]), k+1)
		}
	}
	choose(nil, 0)
	return out
}

// minWeights returns the weights that a device holds if it prefetches all blocks.
func (f *searchSpace) minWeights() Bytes {
	return f.model.Head.Weights + f.model.Tail.Weights + 2*f.largestBlock()
}

// partitionShards gives each member whole heads, and the same share of the tokens. Each head goes to the member that
// finishes it first and has memory for it. It reports false if a head fits nowhere, or a member gets none.
func (t *seqGroup) partitionShards(f *searchSpace, loads []load) bool {
	m, c := f.model, f.problem.Constraints
	weights := f.minWeights()
	if c.Fit == FitStrict {
		weights = m.Weights()
	}
	var staging Bytes
	for _, r := range m.Runs {
		staging = max(staging, r.Block.Staging)
	}
	t.heads, t.shares = make([]int, len(loads)), make([]float64, len(loads))
	for range m.Heads {
		to, soonest := -1, math.Inf(1)
		for i, l := range loads {
			share := float64(t.heads[i]+1) / float64(m.Heads)
			fits := m.Shards.At(share)+weights+staging <= t.devices[i].available(c)
			if seconds := share * l.compute; fits && seconds < soonest*strict {
				to, soonest = i, seconds
			}
		}
		if to < 0 {
			return false
		}
		t.heads[to]++
		t.shares[to] = float64(t.heads[to]) / float64(m.Heads)
	}
	return !slices.Contains(t.heads, 0)
}

// reserveShard sets the working memory of member k by its share, and the size of its RAM tier.
func (t *seqGroup) reserveShard(f *searchSpace, e *engine, k int) {
	cost := f.model.Shards
	scratch := cost.At(t.shares[k])
	e.inFlight, e.head.scratch, e.tail.scratch = 1, scratch, scratch // A group runs one forward at a time.
	for r := range e.runs {
		e.runs[r].scratch = scratch
	}
	for r := range e.kinds {
		e.kinds[r].scratch = scratch
	}
	// The members in one machine hold their offloaded weights once, so each may use the RAM of all its devices.
	devices, windows := Bytes(f.countOnMachine(t.nodes[k], f.allNodes())), Bytes(0)
	for j, node := range t.nodes {
		if f.nodes[node].machine() == f.nodes[t.nodes[k]].machine() {
			windows += cost.WindowAt(t.shares[j])
		}
	}
	e.sources = slices.Clone(e.sources)
	for i := range e.sources {
		if s := &e.sources[i]; s.kind == TierRAM {
			s.capacity = max(devices*s.capacity+f.nodes[t.nodes[k]].ShardRAM-windows, 0)
			s.pageable = min(devices*s.pageable, s.capacity)
		}
	}
}

// shardAdvice returns the changes with which a refused model would fit on a sharded group.
func (f *searchSpace) shardAdvice() (advice []string) {
	fits := func(p Problem) bool { return newSolver(p).withShards(nil) != nil }
	inexact := f.problem
	// A coordinator requires the exchange of rows from devices whose results change when they divide the heads.
	inexact.Constraints.Numerics, inexact.Constraints.BitIdentical, inexact.Constraints.Exchange = NumericsTokens, false, ""
	if c := f.problem.Constraints; f.model.Shards != (ShardCost{}) && (c.Numerics == NumericsStable || c.Numerics == NumericsOne) && !fits(f.problem) && fits(inexact) {
		advice = append(advice, "let the GPUs divide the video although that changes it slightly (numerics tokens)")
	}
	return advice
}
