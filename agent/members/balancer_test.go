// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func lengths(d partition) (out []int64) {
	for _, p := range d.parts {
		out = append(out, p.Len())
	}
	return out
}

// learnt has a member take so long for tokens of its own.
func (p *balancer) learnt(member int, tokens int64, seconds float64) {
	d := partition{parts: make([]shares.Span, len(p.speed))}
	d.parts[member].End = tokens
	p.learn(member, &d, seconds)
}

// Tokens follow how long members took for theirs, and stay where little would be won.
func TestShares(t *testing.T) {
	all := []bool{true, true, true}
	p := newBalancer([]float64{0.5, 0.25, 0.25}, nil)
	if got := lengths(p.split(work{tokens: 1000}, all)); !slices.Equal(got, []int64{500, 250, 250}) {
		t.Fatalf("by the plan %v", got)
	}
	p.learnt(0, 500, 1)
	p.learnt(1, 250, 1)
	if got := lengths(p.split(work{tokens: 1000}, all)); !slices.Equal(got, []int64{500, 250, 250}) {
		t.Errorf("as planned %v", got)
	}
	p.learnt(2, 250, 2) // half as fast
	if got := lengths(p.split(work{tokens: 1000}, all)); !slices.Equal(got, []int64{571, 286, 143}) {
		t.Errorf("with a slow one %v", got)
	}
	p.learnt(0, 571, 1.16) // within what is not worth other programs
	if got := lengths(p.split(work{tokens: 1000}, all)); !slices.Equal(got, []int64{571, 286, 143}) {
		t.Errorf("with a little less %v", got)
	}
	gap := p.split(work{tokens: 1000}, []bool{true, false, true}).parts
	if gap[0].End != gap[2].First || gap[1].Len() != 0 || gap[2].End != 1000 {
		t.Errorf("without the second one %v", gap)
	}
	if got := lengths(p.split(work{tokens: 1}, []bool{true, false, false})); !slices.Equal(got, []int64{1, 0, 0}) {
		t.Errorf("one token %v", got)
	}
}

// What is small in one forward adds up over many: members that differ a little end together,
// and shares stay for as long as nothing changes.
func TestSharesOfNearlyAlikeMembers(t *testing.T) {
	p, here := newBalancer([]float64{0.5, 0.5}, nil), []bool{true, true}
	deals, last := 0, []int64(nil)
	for range 40 {
		d := p.split(work{tokens: 10000}, here)
		if got := lengths(d); !slices.Equal(got, last) {
			deals, last = deals+1, got
		}
		p.learn(0, &d, 1.04*float64(d.parts[0].Len()))
		p.learn(1, &d, float64(d.parts[1].Len()))
	}
	if slow, fast := 1.04*float64(last[0]), float64(last[1]); slow > 1.01*fast || fast > 1.01*slow {
		t.Errorf("tokens %v take %v and %v", last, slow, fast)
	}
	if deals != 2 {
		t.Errorf("shares were dealt %d times, want 2", deals)
	}
}

// The first member has a token at least: it ends the forward.
func TestFirstMemberHasTokens(t *testing.T) {
	p := newBalancer([]float64{0.0001, 0.9999}, nil)
	if got := lengths(p.split(work{tokens: 10}, []bool{true, true})); !slices.Equal(got, []int64{1, 9}) {
		t.Errorf("got %v", got)
	}
}

// Where the way between members is slow, the first one alone is faster.
func TestAloneWhereLinksAreSlow(t *testing.T) {
	p := newBalancer([]float64{0.5, 0.5}, nil)
	p.alone = 2
	for _, c := range []struct {
		seconds float64
		alone   bool
	}{{1.1, false}, {2.2, false}, {3, false}, {3, false}, {3, true}, {1.1, false}, {3, false}} {
		if got := p.isSlowerThanAlone(c.seconds, false); got != c.alone {
			t.Errorf("a forward of %v s where the first member takes 2 s: alone %v", c.seconds, got)
		}
	}
}

// How long the first member waits is known for what it has done: a token of a larger picture
// takes longer.
func TestPatienceIsForWhatWasDone(t *testing.T) {
	small, large := graph.Dims{"width": 512}, graph.Dims{"width": 2048}
	p := newBalancer([]float64{0.5, 0.5}, nil)
	if got := p.timeout(small); got != 0 {
		t.Errorf("at first %v s", got)
	}
	d := p.split(work{tokens: 1000}, []bool{true, true})
	p.recordLeader(small, &d, 5)
	if got := p.timeout(small); got != 10+slowSeconds {
		t.Errorf("%v s where it takes 10 s alone", got)
	}
	if got := p.timeout(large); got != 0 {
		t.Errorf("%v s for a larger picture", got)
	}
}

// The first member has all tokens that the others lack weights for, in front or behind.
func TestOwnTokens(t *testing.T) {
	for _, c := range []struct {
		own    int64
		behind bool
		want   []shares.Span
	}{
		{50, false, []shares.Span{{First: 0, End: 100}, {First: 100, End: 550}, {First: 550, End: 1000}}},
		{300, false, []shares.Span{{First: 0, End: 300}, {First: 300, End: 650}, {First: 650, End: 1000}}},
		{50, true, []shares.Span{{First: 900, End: 1000}, {First: 0, End: 450}, {First: 450, End: 900}}},
		{300, true, []shares.Span{{First: 700, End: 1000}, {First: 0, End: 350}, {First: 350, End: 700}}},
		{1000, true, []shares.Span{{First: 0, End: 1000}, {}, {}}},
	} {
		p := newBalancer([]float64{0.1, 0.45, 0.45}, nil)
		if got := p.split(work{tokens: 1000, own: c.own, behind: c.behind}, []bool{true, true, true}).parts; !slices.Equal(got, c.want) {
			t.Errorf("%d of its own, behind %v: %v, want %v", c.own, c.behind, got, c.want)
		}
	}
}

// Who attends more heads has fewer tokens; measured times settle where all end together.
func TestHeads(t *testing.T) {
	w, here := work{tokens: 1000, attention: 0.4}, []bool{true, true}
	p := newBalancer([]float64{0.7, 0.3}, []float64{1, 0})
	d := p.split(w, here)
	if got := lengths(d); !slices.Equal(got, []int64{500, 500}) || !slices.Equal(d.heads, []float64{1, 0}) {
		t.Fatalf("by the plan %v, heads %v", got, d.heads)
	}
	takes := func(d partition, slow float64) [2]float64 { // attention is faster here than the work counts it
		return [2]float64{float64(d.parts[0].Len()) + 500*d.heads[0], slow * (float64(d.parts[1].Len()) + 500*d.heads[1])}
	}
	settles := func(slow float64) partition {
		t.Helper()
		for range 40 {
			for i, seconds := range takes(d, slow) {
				p.learn(i, &d, seconds)
			}
			d = p.split(w, here)
		}
		if x := takes(d, slow); max(x[0], x[1]) > 1.05*min(x[0], x[1]) {
			t.Errorf("members that are %v apart end after %v", slow, x)
		}
		return d
	}
	if d := settles(2); d.heads[0] != 1 {
		t.Errorf("heads %v", d.heads)
	}
	if d := settles(0.2); d.heads[0] > 0.5 { // who attended all has no time for it any more
		t.Errorf("with a slow one heads are %v", d.heads)
	}
	if d := p.split(w, []bool{true, false}); d.heads[0] != 1 || d.parts[0].Len() != 1000 {
		t.Errorf("alone %v, heads %v", d.parts, d.heads)
	}
}

// What a member does is told as a part of what the plan has for it, whose forecast is for that.
func TestPartOfWhatWasPlanned(t *testing.T) {
	s := &pb.Stage{Members: []*pb.Member{{Share: 0.5, Heads: 0.25}, {Share: 0.5, Heads: 0.75}}}
	d := partition{work: work{tokens: 100}, parts: []shares.Span{{End: 75}, {First: 75, End: 100}}}
	if a, b := d.ofPlanned(s, 0), d.ofPlanned(s, 1); a != 1.5 || b != 0.5 {
		t.Errorf("by rows: %v and %v", a, b)
	}
	d.attention, d.heads = 0.5, []float64{0.25, 0.75}
	if a, b := d.ofPlanned(s, 0), d.ofPlanned(s, 1); a != 50/37.5 || b != 50/62.5 {
		t.Errorf("by heads: %v and %v", a, b)
	}
}

func TestNoiseDoesNotRepartitionShortForwards(t *testing.T) {
	for seconds, isKept := range map[float64]bool{0.001: true, 1: false} {
		p, w, here := newBalancer([]float64{0.5, 0.5}, nil), work{tokens: 100}, []bool{true, true}
		d := p.split(w, here)
		p.learn(0, &d, seconds)
		p.learn(1, &d, 1.5*seconds)
		if next := p.split(w, here); (next.parts[0] == d.parts[0]) != isKept {
			t.Errorf("forwards of %g s: the partition went from %v to %v", seconds, d.parts, next.parts)
		}
	}
}

func TestLastingSmallLossEndsGroup(t *testing.T) {
	for _, isIdentical := range []bool{true, false} {
		p := &balancer{alone: 0.55}
		for n := 1; n <= 2*lossForwards; n++ {
			if got := p.isSlowerThanAlone(0.8, isIdentical); got != (isIdentical && n%lossForwards == 0) {
				t.Errorf("forward %d, identical output %v: alone %v", n, isIdentical, got)
			}
		}
	}
}

// The leader attends all heads, so the follower sends Q, K and V of its tokens.
func TestIdleFollowerGetsTokensOnlyOnFastLink(t *testing.T) {
	for _, c := range []struct {
		sendPerToken time.Duration
		min, max     int64
	}{{2 * time.Millisecond, 150, 200}, {10 * time.Microsecond, 450, 520}} {
		p, w, here := newBalancer([]float64{0.82, 0.18}, []float64{1, 0}), work{tokens: 1000}, []bool{true, true}
		var d partition
		for range 10 {
			d = p.split(w, here)
			const computePerToken = 600 * time.Microsecond
			leader, follower := time.Duration(d.parts[0].Len()), time.Duration(d.parts[1].Len())
			step := max(leader*computePerToken, follower*(computePerToken+c.sendPerToken))
			p.learn(0, &d, timing{leader * computePerToken, step - leader*computePerToken}.cost(follower*c.sendPerToken/3).Seconds())
			p.learn(1, &d, timing{follower * computePerToken, step - follower*computePerToken}.cost(follower*c.sendPerToken).Seconds())
		}
		if got := d.parts[1].Len(); got < c.min || got > c.max {
			t.Errorf("sending takes %v per token: the follower has %d tokens, want %d to %d", c.sendPerToken, got, c.min, c.max)
		}
	}
}

// A leader with a third of the tokens has fixed costs, so its time alone is overestimated.
func TestDoubtfulGainIsMeasured(t *testing.T) {
	for alone, isEnded := range map[float64]bool{0.8: true, 1.9: false} {
		p, w := newBalancer([]float64{1. / 3, 2. / 3}, nil), work{tokens: 300}
		group, leader := p.split(w, []bool{true, true}), p.split(w, []bool{true, false})
		trials, ended := 0, false
		for range 2*lossForwards + 1 {
			if p.needsTimeAlone() {
				trials++
				p.recordLeader(nil, &leader, alone)
				continue
			}
			p.recordLeader(nil, &group, 0.6)
			p.recordDoubt(1.7, 1.1)
			ended = p.isSlowerThanAlone(1.7, true) || ended
		}
		if trials != 1 || ended != isEnded {
			t.Errorf("%g s alone against 1.7 s: %d forwards alone, ended %v", alone, trials, ended)
		}
	}
}
