// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	. "github.com/distorch/distorch/placement"
)

// sharer is a member of a group that shares tokens, as the oracle counts it.
type sharer struct {
	node          int
	device        Device
	linear, score float64 // rates at the tokens of an even share
	nic           float64
	part          float64 // of the heads; -1 where rows are exchanged
	share         float64 // of the tokens
}

// crowd is a group of nodes that share tokens.
type crowd struct {
	members []sharer // the leader first
	wait    float64
	seats   []*seat // of the members
	waits   bool    // one of them, in the mean block
	remote  bool    // its members are on several machines
	chunks  float64 // in which a block ends
	blocks  float64 // of the model
	eight   float64 // of its bytes that K and V pass in, in 8 bits; 0: as they are
}

// figures are those of a block for all tokens on a member: c, a and m of the package comment.
func (s *sharer) figures(c Cost) (all, attention, read float64) {
	bytes := float64(c.Weights)
	if c.Staging > 0 {
		bytes = float64(c.Staging)
	}
	attention, read = c.Attention/s.score, bytes/s.device.Memory
	return max(c.Linear/s.linear, read) + attention + float64(c.Elementwise)/s.device.Memory, attention, read
}

// rounds is by how much making 8 bits of K and V holds up what is sent, and what the exchange takes of a processor's time.
func (g *crowd) rounds(kv float64) (rounding, busy float64) {
	switch {
	case g.eight == 0 && g.members[0].device.Kind == KindCPU:
		return 0, 0.5e-3
	case g.eight == 0:
		return 0, 0
	case g.members[0].device.Kind == KindCPU:
		return kv / 12e9, kv/3e9 + 0.5e-3
	}
	return kv / 4e10, 0
}

// time is a member's for a block of these figures, with a share.
func (g *crowd) time(s *sharer, chunks, share, all, attention, read, q, kv float64) float64 {
	rounding, busy := g.rounds(kv)
	if g.eight > 0 {
		kv *= g.eight
	}
	own, in, out := share*all, (1-share)*kv, float64(len(g.members)-1)*share*kv
	open := 0.8*share*(all-attention)/chunks + share*attention/4
	back := 0.0
	if h := s.part; h >= 0 {
		back = share*(all-attention) + h*attention/4 + max(share*(1-h), (1-share)*h)*q/s.nic + g.wait
		own = h*attention + share*(all-attention)
		open = 0.8*share*(all-attention)/chunks + h*attention/4
		in = (1-share)*h*(q+kv) + share*(1-h)*q
		out = share*(1-h)*(q+kv) + (1-share)*h*q
	}
	staged := 0.0
	if s.device.Kind != KindCPU {
		if staged = open + 0.5e-3; g.remote && s.device.HostToDevice > 0 {
			staged += (in + out) / s.device.HostToDevice
		}
	}
	return max(staged, own+busy, read, back, open+max(in, out)/s.nic+g.wait+rounding)
}

// block is the mean time of the last member: before the first block none ends in chunks.
func (g *crowd) block(c Cost) float64 {
	first, other := 0.0, 0.0
	for i := range g.members {
		s := &g.members[i]
		all, attention, read := s.figures(c)
		own := g.time(s, 1, s.share, all, attention, read, float64(c.Query), float64(c.KeyValue))
		if g.chunks > 1 && s.part < 0 && g.eight == 0 { // It can compute K and V of all tokens instead.
			own = min(own, max(read, s.share*all+(1-s.share)*(all-attention)/6))
		}
		first = max(first, own)
		other = max(other, g.time(s, g.chunks, s.share, all, attention, read, float64(c.Query), float64(c.KeyValue)))
	}
	return (max(first, other) + (g.blocks-1)*other) / g.blocks
}

// fastestShare returns the share that minimises a convex time, by ternary search.
func fastestShare(time func(share float64) float64) float64 {
	low, high := 0.0, 1.0
	for range 90 {
		a, b := low+(high-low)/3, high-(high-low)/3
		if time(a) <= time(b) {
			high = b
		} else {
			low = a
		}
	}
	best := low
	for _, s := range []float64{0, 1, high} {
		if time(s) < time(best) {
			best = s
		}
	}
	return best
}

// span returns the smallest and largest share with which a convex time stays within t, and false if
// there is none. best is the fastest share.
func span(time func(share float64) float64, best, t float64) (least, most float64, ok bool) {
	if time(best) > t {
		return 0, 0, false
	}
	edge := func(in, out float64) float64 {
		if time(out) <= t {
			return out
		}
		for range 55 {
			if middle := (in + out) / 2; time(middle) <= t {
				in = middle
			} else {
				out = middle
			}
		}
		return in
	}
	return edge(best, 0), edge(best, 1), true
}

// divide finds the shares for the mean block.
func (g *crowd) divide(m Model) {
	blocks := 0.0
	sum := make([][5]float64, len(g.members))
	for _, r := range m.Runs {
		n := float64(r.Count)
		blocks += n
		for i := range g.members {
			all, attention, read := g.members[i].figures(r.Block)
			for k, v := range []float64{all, attention, read, float64(r.Block.Query), float64(r.Block.KeyValue)} {
				sum[i][k] += n * v
			}
		}
	}
	time := func(i int) func(float64) float64 {
		v := sum[i]
		return func(share float64) float64 {
			return g.time(&g.members[i], g.chunks, share, v[0]/blocks, v[1]/blocks, v[2]/blocks, v[3]/blocks, v[4]/blocks)
		}
	}
	least, most := make([]float64, len(g.members)), make([]float64, len(g.members))
	fastest := make([]float64, len(g.members))
	for i := range fastest {
		fastest[i] = fastestShare(time(i))
	}
	fits := func(t float64) bool {
		a, b := 0.0, 0.0
		for i := range g.members {
			var ok bool
			if least[i], most[i], ok = span(time(i), fastest[i], t); !ok {
				return false
			}
			a, b = a+least[i], b+most[i]
		}
		return a <= 1 && b >= 1
	}
	low, high := 0.0, 0.0
	for i := range g.members {
		high = max(high, time(i)(1/float64(len(g.members)))*(1+1e-12))
	}
	for range 60 {
		if middle := (low + high) / 2; fits(middle) {
			high = middle
		} else {
			low = middle
		}
	}
	fits(high)
	left, room := 1.0, 0.0
	for i := range g.members {
		left, room = left-least[i], room+most[i]-least[i]
	}
	for i := range g.members {
		g.members[i].share = least[i]
		if room > 0 {
			g.members[i].share += (most[i] - least[i]) * left / room
		}
	}
	for i, s := range g.members {
		own := s.share * sum[i][0]
		if s.part >= 0 {
			own = s.part*sum[i][1] + s.share*(sum[i][0]-sum[i][1])
		}
		_, busy := g.rounds(sum[i][4] / blocks)
		g.waits = g.waits || own/blocks+busy < high*(1-1e-9)
	}
}

// peerRate returns the sum of the NIC rates of a group's machines, without that of node i.
func (o *oracle) peerRate(i int, nodes []int) (sum float64) {
	seen := map[string]bool{}
	for _, j := range append([]int{i}, nodes...) {
		machine, _, _ := strings.Cut(string(o.p.Nodes[j].ID), "/")
		if !seen[machine] && j != i {
			sum += o.p.Nodes[j].Link.BytesPerSecond
		}
		seen[machine] = true
	}
	return sum
}

// crowdOf is the group of these nodes with one exchange; nil where there is none.
func (o *oracle) crowdOf(m Model, nodes []int, heads bool) *crowd {
	b := bench{m, o.p.Constraints}
	g := &crowd{chunks: 1}
	if o.p.Constraints.KV != "" {
		g.eight = map[DType]float64{"f32": 0.26, "bf16": 0.51}[m.ComputeDType]
	}
	for _, r := range m.Runs {
		g.blocks += float64(r.Count)
	}
	ends := make([]float64, len(nodes))
	for k, i := range nodes {
		n := o.p.Nodes[i]
		s := sharer{node: i, nic: n.Link.BytesPerSecond, part: -1}
		least := math.Inf(1)
		for _, d := range o.candidates(n) {
			at := b
			at.model.Tokens /= float64(len(nodes))
			one := sharer{device: d}
			one.linear, one.score, _ = at.curveAt(d)
			sum := 0.0
			for _, r := range m.Runs {
				c, _, _ := one.figures(r.Block)
				sum += float64(r.Count) * c
			}
			if sum < least {
				least, s.device, s.linear, s.score = sum, d, one.linear, one.score
			}
		}
		if math.IsInf(least, 1) || (k > 0 && s.device.Kind != g.members[0].device.Kind) {
			return nil
		}
		linear, score, _ := b.curveAt(s.device)
		for _, c := range []Cost{m.Head, m.Tail} {
			t, _, _ := (&sharer{device: s.device, linear: linear, score: score}).figures(c)
			if ends[k] += t; c.DequantiseBytes > 0 {
				ends[k] += float64(c.DequantiseBytes) / s.device.DequantiseRate
			}
		}
		ends[k] += star(m.Input, n) + star(m.Output, n)
		wait := n.Link.Latency
		if o.inside != nil {
			s.nic, wait = o.inside(i, nodes)
		}
		if peers := o.peerRate(i, nodes); peers > 0 {
			s.nic, g.remote = min(s.nic, peers), true
		}
		g.members, g.wait = append(g.members, s), max(g.wait, wait)
	}
	lead := 0
	for k := range nodes {
		if ends[k] < ends[lead] {
			lead = k
		}
	}
	first := g.members[lead]
	g.members = append([]sharer{first}, slices.Delete(slices.Clone(g.members), lead, lead+1)...)
	if strings.HasPrefix(g.class(), "native/") { // whose rows have the same bits in chunks
		g.chunks = 4
	}
	if !heads {
		g.divide(m)
		return g
	}
	return g.dealHeads(m)
}

// beats is how groups compare: nobody is a member for less than a tenth of the tokens, then the time counts.
func (g *crowd) beats(o *crowd, m Model) bool {
	if o == nil {
		return true
	}
	least := func(c *crowd) float64 {
		return slices.MinFunc(c.members, func(a, b sharer) int { return int(math.Copysign(1, a.share-b.share)) }).share
	}
	if a, b := least(g) >= 0.1, least(o) >= 0.1; a != b {
		return a
	}
	return g.total(m) < o.total(m)*(1-1e-12)
}

// total is what all blocks take.
func (g *crowd) total(m Model) float64 {
	t := 0.0
	for _, r := range m.Runs {
		t += float64(r.Count) * g.block(r.Block)
	}
	return t
}

// dealHeads is the group with the best of all ways to deal the heads; nil where they cannot be exchanged.
func (g *crowd) dealHeads(m Model) *crowd {
	q, kv := Bytes(0), Bytes(0)
	for _, r := range m.Runs {
		q, kv = q+Bytes(r.Count)*r.Block.Query, kv+Bytes(r.Count)*r.Block.KeyValue
	}
	if m.Heads < len(g.members) || kv != 2*q {
		return nil
	}
	swift := 0
	sums := make([][2]float64, len(g.members)) // computing and attention of all blocks
	for i := range g.members {
		for _, r := range m.Runs {
			c, a, _ := g.members[i].figures(r.Block)
			sums[i][0], sums[i][1] = sums[i][0]+float64(r.Count)*c, sums[i][1]+float64(r.Count)*a
		}
		if sums[i][0] < sums[swift][0]*(1-1e-12) {
			swift = i
		}
	}
	var best *crowd
	for first := range m.Heads + 1 {
		count := make([]int, len(g.members))
		count[swift] = first
		for range m.Heads - first {
			at := -1
			for i := range g.members {
				if i != swift && (at < 0 || float64(count[i]+1)*sums[i][1] < float64(count[at]+1)*sums[at][1]*(1-1e-12)) {
					at = i
				}
			}
			count[at]++
		}
		one := &crowd{members: slices.Clone(g.members), wait: g.wait, chunks: g.chunks, blocks: g.blocks, eight: g.eight, remote: g.remote}
		for i := range one.members {
			one.members[i].part = float64(count[i]) / float64(m.Heads)
		}
		if one.divide(m); one.beats(best, m) {
			best = one
		}
	}
	return best
}

// candidates are a node's devices that may compute.
func (o *oracle) candidates(n Node) []Device {
	var gpus []Device
	for _, d := range n.Devices {
		if d.Kind == KindGPU && o.computes(d) {
			gpus = append(gpus, d)
		}
	}
	if len(gpus) > 0 {
		return gpus
	}
	for _, d := range n.Devices {
		if d.Kind == KindCPU && o.computes(d) {
			return []Device{d}
		}
	}
	return nil
}

// crowds adds a place for every group that shares tokens.
func (o *oracle) crowds(usable func(Node) bool) {
	split := o.p.Constraints.Split
	if split == "" || split == SplitLayers || (split == SplitAuto && o.p.Objective.Kind == ObjectiveThroughput) {
		return
	}
	if split == SplitTokens {
		o.places = nil
	}
	for _, r := range o.p.Model.Runs {
		if r.Block.KeyValue == 0 {
			return
		}
	}
	var choose func(from int, nodes []int)
	choose = func(from int, nodes []int) {
		if len(nodes) > 1 {
			if s := o.seatOf(nodes); s != nil {
				mask := uint(0)
				for _, i := range nodes {
					mask |= 1 << i
				}
				o.places = append(o.places, place{node: s.node, mask: mask, ways: []way{{seats: []*seat{s}}}, led: true})
			}
		}
		if len(nodes) == 4 {
			return
		}
		for i := from; i < len(o.p.Nodes); i++ {
			if usable(o.p.Nodes[i]) && o.p.Nodes[i].Member {
				choose(i+1, append(slices.Clone(nodes), i))
			}
		}
	}
	choose(0, nil)
}

// seatOf is what a group computes on.
func (o *oracle) seatOf(nodes []int) *seat {
	known := map[string]*crowd{}
	shared := func(m Model) *crowd {
		key := fmt.Sprint(m.Tokens, m.Runs, m.Head, m.Tail, m.Input)
		g, ok := known[key]
		if !ok {
			g = o.quicker(m, nodes)
			known[key] = g
		}
		return g
	}
	g := shared(o.p.Model)
	if g == nil {
		return nil
	}
	s := *o.alone(g.members[0].node, g.members[0].device)
	s.shared = shared
	return &s
}

// class is that of the group's numerics.
func (g *crowd) class() string {
	var classes []string
	for _, m := range g.members {
		if !slices.Contains(classes, m.device.Class) {
			classes = append(classes, m.device.Class)
		}
	}
	class := ""
	if slices.Sort(classes); len(classes) == 1 && strings.HasPrefix(classes[0], "native/") {
		class = classes[0]
	} else {
		class = fmt.Sprintf("%s/tokens%d", strings.Join(classes, "+"), len(g.members))
	}
	if g.eight > 0 {
		class += "+kv8"
	}
	return class
}

// classIn is the class of a way with a model; a group's devices depend on how many tokens that has.
func (w *way) classIn(m Model) string {
	if s := w.seats[0]; s.shared != nil {
		if g := s.shared(m); g != nil {
			return g.class()
		}
	}
	return w.class
}

// quicker is the group of these nodes with the exchange that takes less for all blocks.
func (o *oracle) quicker(m Model, nodes []int) *crowd {
	var best *crowd
	for _, heads := range []bool{false, true} {
		if best != nil && !best.waits {
			break
		}
		if g := o.crowdOf(m, nodes, heads); g != nil && g.beats(best, m) {
			best = g
		}
	}
	if best != nil {
		for _, s := range best.members {
			if s.share < 0.1 {
				return nil
			}
			best.seats = append(best.seats, o.alone(s.node, s.device))
		}
	}
	return best
}

// together is the work of a stage that a group runs.
func (b bench) together(s *seat, from, to int) work {
	return b.togetherFilled(s, from, to, func(g *crowd, member int, x *work) bool { return g.seats[member].fill(x) })
}

// togetherFilled is together, with another say in where each member's streamed bytes come from.
func (b bench) togetherFilled(s *seat, from, to int, fill func(g *crowd, member int, x *work) bool) work {
	g := s.shared(b.model)
	if g == nil {
		return work{}
	}
	var out work
	for i, member := range g.seats {
		one, own := *member, b
		one.block, one.lead = g.block, g.seats[0]
		one.held = func(c Cost) Bytes {
			each := c.KeyValue
			if g.members[0].part >= 0 {
				each += 2 * c.Query
			}
			if g.eight > 0 && g.members[0].device.Kind == KindCPU {
				each += each / 8 * 5
			}
			return 2 * each
		}
		if m := &own.model; i > 0 && m.MinorTokenFraction > 0 && g.members[0].share >= m.MinorTokenFraction { // it never has these tokens
			m.Runs = slices.Clone(m.Runs)
			for r := range m.Runs {
				m.Runs[r].Block.Weights -= m.Runs[r].Block.MinorWeights
			}
			one.block = func(c Cost) float64 {
				c.Weights += c.MinorWeights // the time is that of all members with all weights
				return g.block(c)
			}
		}
		w := own.stageFilled(&one, from, to, func(x *work) bool { return fill(g, i, x) })
		if !w.fits {
			return work{}
		}
		if i == 0 {
			out = w
		} else if w.seconds > out.seconds {
			out.seconds, out.compute, out.expansion, out.stream = w.seconds, w.compute, w.expansion, w.stream
		}
	}
	return out
}

// sharedProblem is a random problem whose nodes may share tokens.
func sharedProblem(r *rand.Rand, objective ObjectiveKind) Problem {
	p := randomProblem(r, objective)
	p.Constraints.Split = pick(r, SplitAuto, SplitAuto, SplitAuto, SplitTokens)
	query, grouped := Bytes(1+r.IntN(20)), pick(r, Bytes(2), 2, 2, 1)
	lesser, spare := pick(r, 0, 0.1, 0.3, 0.5), Bytes(r.IntN(4))
	eachModel(&p, func(m *Model, size int) {
		m.Runs, m.MinorTokenFraction = slices.Clone(m.Runs), lesser
		for i := range m.Runs {
			b := &m.Runs[i].Block
			b.Query, b.KeyValue = query*Bytes(size), grouped*query*Bytes(size)
			b.MinorWeights = b.Weights * spare / 4
		}
	})
	for i := range p.Nodes {
		p.Nodes[i].Member = r.IntN(6) > 0
		p.Nodes[i].Link.BytesPerSecond = pick(r, math.Inf(1), 10, 100, 1000, 1000*r.Float64()+1)
	}
	for _, g := range p.Groups { // islands of equal links, as the exact class has them
		at := func(id NodeID) *Node {
			return &p.Nodes[slices.IndexFunc(p.Nodes, func(n Node) bool { return n.ID == id })]
		}
		for _, id := range g.Nodes {
			at(id).Link = at(g.Nodes[0]).Link
		}
	}
	return p
}

const sharedInstances = 240

// TestOracleTokens compares the search with brute force where groups may share tokens.
func TestOracleTokens(t *testing.T) {
	failed, groups, feasible := map[string]int{}, 0, 0
	for seed := range uint64(sharedInstances) {
		objective := objectives[seed%uint64(len(objectives))]
		r := rand.New(rand.NewPCG(seed, 23))
		p := sharedProblem(r, objective)
		if p.Constraints.Numerics != NumericsOne && r.IntN(3) == 0 {
			p.Constraints.KV = KVInt8
		}
		want := bruteForce(p)
		plan, err := judge(p, want, true)
		if err != nil {
			report(t, failed, string(objective), seed, p, plan, err)
		}
		if plan == nil {
			continue
		}
		feasible++
		groups += boolInt(slices.ContainsFunc(plan.Stages, func(s Stage) bool { return len(s.Members) > 0 }))
	}
	t.Attr("groups", fmt.Sprintf("%d of %d plans have a group that shares tokens", groups, feasible))
	if groups < sharedInstances/10 {
		t.Errorf("%d plans with groups are too few", groups)
	}
}
