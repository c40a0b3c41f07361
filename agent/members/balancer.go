// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
)

// balancer partitions tokens by the members' speeds in tokens per second. It starts with the
// plan's shares and then uses measurements. It is pure.
type balancer struct {
	speed         []float64 // by member
	measured      []bool
	heads         []float64 // parts of the attention, as planned; nil: each attends its own tokens
	last          partition
	missed        float64    // forwards' worth of time that a new partition would have saved
	slow          int        // forwards in a row that the first member would have done sooner alone
	losing        int        // consecutive forwards that were slower than that by at least lossRatio
	dims          graph.Dims // of the first member's last forward
	alone         float64    // seconds that it would have taken for all of that
	measuredAlone float64    // seconds of its last forward without the others at dims; 0 if there was none
	doubtful      int        // forwards in a row whose gain over alone was within that estimate's error
}

const (
	// smoothing is the weight of the last forward in the moving average of a member's speed.
	smoothing = 0.5
	// minGain is the fraction of a forward that must be lost before repartitioning, which has its own
	// cost. Losses below noiseFloor in one forward are ignored.
	minGain, noiseFloor = 0.03, 0.005
	// noiseSeconds is the smallest loss in one forward that counts. Below it, scheduling noise would
	// repartition short forwards again and again, and each new partition compiles its programs.
	noiseSeconds = 0.002
	// minTokenShare is the smallest fraction of tokens that the planned heads must leave to a member.
	minTokenShare = 0.02
	// slowRatio and slowSeconds say how much slower than the leader alone a group's forward may be.
	// After slowForwards such forwards in a row, the followers are quarantined.
	slowRatio, slowSeconds, slowForwards = 1.25, 0.5, 3
	// lossRatio, lossSeconds and lossForwards are the same for a smaller loss. It must last until a
	// trial of several chunks is over.
	lossRatio, lossSeconds, lossForwards = 1.05, 0.1, 3 + trialForwards
	// doubtfulRatio is the fraction of the estimated time alone from which a group may be losing. The
	// estimate scales up the leader's fixed costs too, so it is too long.
	doubtfulRatio = 0.8
)

// work describes the work of one forward.
type work struct {
	tokens    int64
	attention float64 // attention's fraction of the computation
	own       int64   // tokens of streams that the first member alone has the weights for
	behind    bool    // these are the last ones

	// These are set only for a coded state. tiles is a pointer, so that work is comparable.
	tiles    *shares.Tiles
	repeated float64 // the fraction of the computation that every member does for all tokens
}

// partition assigns the tokens and heads of a forward to the members.
type partition struct {
	work
	parts []shares.Span
	heads []float64 // parts of the attention; nil: each attends its own tokens
}

func newBalancer(planned, heads []float64) *balancer {
	p := &balancer{speed: slices.Clone(planned), measured: make([]bool, len(planned)), heads: heads}
	for i, s := range p.speed {
		if !(s > 0) {
			p.speed[i] = 1 / float64(len(planned))
		}
	}
	return p
}

// participants reports for each member whether it has tokens.
func (d *partition) participants() []bool {
	out := make([]bool, len(d.parts))
	for i := range out {
		out[i] = d.parts[i].Len() > 0
	}
	return out
}

// load returns a member's work, in token equivalents.
func (d *partition) load(member int) float64 {
	own := float64(d.parts[member].Len())
	if own > 0 {
		own += (float64(d.tokens) - own) * d.repeated
	}
	if d.heads == nil {
		return own
	}
	return own*(1-d.attention) + float64(d.tokens)*d.attention*d.heads[member]
}

// learn records a member's time for its tokens. The first measurement also rescales the planned speeds of
// the others.
func (p *balancer) learn(member int, d *partition, seconds float64) {
	if d.parts[member].Len() <= 0 || !(seconds > 0) {
		return
	}
	now := d.load(member) / seconds
	if p.measured[member] {
		p.speed[member] += smoothing * (now - p.speed[member])
		return
	}
	if !slices.Contains(p.measured, true) {
		scale := now / p.speed[member]
		for i := range p.speed {
			p.speed[i] *= scale
		}
	}
	p.speed[member], p.measured[member] = now, true
}

// split partitions a forward among the available members. It keeps the last partition until a new
// one would gain enough.
func (p *balancer) split(w work, here []bool) partition {
	heads, tokens := p.even(w, here)
	out := partition{work: w, parts: w.layOut(tokens), heads: heads}
	if p.holds(w, here) {
		before, after := p.slowest(&p.last), p.slowest(&out)
		if saves := before/after - 1; saves > noiseFloor && before-after > noiseSeconds {
			p.missed += saves
		}
		if p.missed <= minGain {
			return p.last
		}
	}
	p.last, p.missed = out, 0
	return out
}

// even returns the fractions of attention and tokens with which the available members finish
// together. heads is nil for the all-gather.
func (p *balancer) even(w work, here []bool) (heads, tokens []float64) {
	speeds, all := make([]float64, len(here)), 0.0
	for i, s := range p.speed {
		if here[i] {
			speeds[i] = s
			all += s
		}
	}
	for i := range speeds {
		speeds[i] /= all
	}
	if w.repeated > 0 && slices.Contains(p.measured, true) { // the plan's shares already allow for it
		return nil, w.balanceRepeated(speeds)
	}
	if p.heads == nil {
		return nil, speeds
	}
	return p.balanceHeads(w, speeds)
}

// balanceRepeated returns the fractions of tokens with which members finish together, although each
// does the repeated work in full. speeds add up to 1, and are 0 for absent members.
func (w work) balanceRepeated(speeds []float64) []float64 {
	total := 1 - w.repeated
	for _, v := range speeds {
		if v > 0 {
			total += w.repeated
		}
	}
	tokens := make([]float64, len(speeds))
	for i, v := range speeds {
		if v > 0 {
			tokens[i] = max((v*total-w.repeated)/(1-w.repeated), minTokenShare)
		}
	}
	return tokens
}

// balanceHeads returns balanced fractions of attention and tokens for the all-to-all. It keeps the
// planned heads unless that leaves a member too few tokens.
func (p *balancer) balanceHeads(w work, speeds []float64) (heads, tokens []float64) {
	heads, tokens = make([]float64, len(speeds)), make([]float64, len(speeds))
	all := 0.0
	for i, v := range speeds {
		if v > 0 {
			heads[i] = p.heads[i]
			all += heads[i]
		}
	}
	for i, v := range speeds {
		if all > 0 {
			heads[i] /= all
		}
		if tokens[i] = (v - w.attention*heads[i]) / (1 - w.attention); v > 0 && (all == 0 || tokens[i] < minTokenShare) {
			return speeds, speeds
		}
	}
	return heads, tokens
}

// layOut converts fractions into consecutive token spans. The leader's span includes the tokens
// that only it can compute.
func (w work) layOut(tokens []float64) []shares.Span {
	if w.tiles != nil {
		return w.tiles.Split(tokens...)
	}
	out := make([]shares.Span, len(tokens))
	first := max(w.own, int64(float64(w.tokens)*tokens[0]+0.5), 1) // it ends the forward
	left, at, done := w.tokens-first, first, 0.0
	if out[0] = (shares.Span{End: first}); w.behind {
		out[0], at = shares.Span{First: left, End: w.tokens}, 0
	}
	from := at
	for i := 1; i < len(tokens); i++ {
		end := from
		if done += tokens[i]; tokens[0] < 1 {
			end += min(left, int64(float64(left)*(done/(1-tokens[0]))+0.5))
		}
		out[i] = shares.Span{First: at, End: end}
		at = end
	}
	return out
}

// recordLeader records the leader's compute time for its part of a forward.
func (p *balancer) recordLeader(dims graph.Dims, d *partition, seconds float64) {
	part := d.load(0)
	if !(part > 0 && seconds > 0) {
		return
	}
	if !maps.Equal(dims, p.dims) {
		p.dims, p.measuredAlone, p.doubtful = dims, 0, 0
	}
	p.alone = seconds * float64(d.tokens) / part
	if d.parts[0].Len() == d.tokens {
		p.measuredAlone, p.doubtful = seconds, 0
	}
}

// recordDoubt counts a forward of the group in which the leader waited, and whose gain is doubtful.
func (p *balancer) recordDoubt(seconds, waited float64) {
	if p.doubtful++; waited < lossSeconds || seconds < doubtfulRatio*p.alone {
		p.doubtful = 0
	}
}

// needsTimeAlone reports whether the leader should compute the next forward alone, to measure
// what the group gains. That happens once for each size.
func (p *balancer) needsTimeAlone() bool { return p.measuredAlone == 0 && p.doubtful >= lossForwards }

// timeout returns how many seconds the leader waits for the others in one forward. That is long
// enough to compute the forward alone and to detect an unresponsive member. It is 0 for dimensions
// that were not measured.
func (p *balancer) timeout(dims graph.Dims) float64 {
	if p.alone == 0 || !maps.Equal(dims, p.dims) {
		return 0
	}
	return max(p.alone, (maxMissedHeartbeats*heartbeat).Seconds()) + slowSeconds
}

// isSlowerThanAlone reports whether the leader alone would have been faster than the group in the
// recent forwards. It follows recordLeader. A small loss counts only with isIdentical, which means
// that the leader alone computes bit-identical output.
func (p *balancer) isSlowerThanAlone(seconds float64, isIdentical bool) bool {
	alone := p.alone
	if p.measuredAlone > 0 {
		alone = min(alone, p.measuredAlone)
	}
	count := func(n int, ratio, margin float64) int {
		if alone == 0 || seconds < alone*ratio || seconds < alone+margin {
			return 0
		}
		return n + 1
	}
	if p.slow = count(p.slow, slowRatio, slowSeconds); isIdentical {
		p.losing = count(p.losing, lossRatio, lossSeconds)
	}
	if p.slow < slowForwards && p.losing < lossForwards {
		return false
	}
	p.slow, p.losing = 0, 0
	return true
}

// holds reports whether the last partition was for the same work and members.
func (p *balancer) holds(w work, here []bool) bool {
	if p.last.work != w || p.last.parts == nil {
		return false
	}
	for i, l := range p.last.parts {
		if here[i] != (l.Len() > 0) {
			return false
		}
	}
	return true
}

// slowest is how long the member takes that ends last.
func (p *balancer) slowest(d *partition) (seconds float64) {
	for i := range d.parts {
		seconds = max(seconds, d.load(i)/p.speed[i])
	}
	return seconds
}
