// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// This file is the cost model of sequence parallelism, in which a group of nodes divides the tokens of every
// block: see "Cost of sequence parallelism" in doc.go.

// The fractions of a member's compute time that cannot overlap with the exchange. openLinear covers the projection
// of K and V and the work after attention, and is divided by the number of chunks. openAttention is the attention
// of one of the head groups, which are sent in sequence.
const (
	openLinear    = 0.8
	openAttention = 0.25
)

// tailChunks returns into how many chunks members of a numerics class split the end of a block, to overlap it
// with the exchange. Only the native engine stays bit-identical with several chunks.
func tailChunks(class string) float64 {
	if strings.HasPrefix(class, exact) {
		return 4
	}
	return 1
}

// bufferedBlocks is the number of blocks for which a member has exchange buffers.
const bufferedBlocks = 2

// exchangeBytes returns a member's buffers for one block: K and V of all tokens or, with the Ulysses-style
// all-to-all, also Q and the attention output.
func (t *seqGroup) exchangeBytes(c Cost) Bytes {
	held := c.KeyValue
	if t.exchange == ExchangeHeads {
		held += 2 * c.Query
	}
	if t.kvFraction > 0 && t.devices[0].Kind == KindCPU { // a GPU keeps the quantised copy in host memory
		held += held / 8 * 5
	}
	return bufferedBlocks * held
}

// spares reports whether the leader has all tokens of the secondary streams, so that the other members can omit
// their weights.
func (t *seqGroup) spares(m Model) bool {
	return !t.isSharded && m.MinorTokenFraction > 0 && t.shares[0] >= m.MinorTokenFraction
}

// line is a time or size that is linear in a member's share of the tokens.
type line struct{ base, slope float64 }

func (l line) at(share float64) float64 { return l.base + l.slope*share }

// load has a block's times on one member, in seconds: compute for all tokens, the attention part of that, and
// reading its weights. With a coded state, repeated is the part of compute that does not depend on the member's
// share.
type load struct{ compute, attention, read, repeated float64 }

// traffic is the bytes of a block's Q, and of its K and V, for all tokens. It also has the seconds by which
// int8 quantisation delays them, and the compute time that the exchange costs.
type traffic struct{ q, kv, rounding, work float64 }

// port is a member's link to the other members.
type port struct{ rate, latency float64 }

// allGatherBytes returns the bytes that a member receives and sends in the all-gather of one block's K and V.
func (of traffic) allGatherBytes(n int) (in, out line) {
	return line{of.kv, -of.kv}, line{0, float64(n-1) * of.kv}
}

// allToAllBytes returns the same for the Ulysses-style all-to-all: a member receives Q, K and V of its heads
// for all tokens, and sends back their results.
func (of traffic) allToAllBytes(part float64) (in, out line) {
	own, others := part*(of.q+of.kv), (1-part)*(of.q+of.kv)
	return line{own, (1-part)*of.q - own}, line{part * of.q, others - part*of.q}
}

// results returns the bytes of the all-to-all that carry attention results.
func (of traffic) results(part float64) (in, out line) {
	return line{0, (1 - part) * of.q}, line{part * of.q, -part * of.q}
}

// longest returns the maximum of the lines at a share, which is the member's time.
func longest(lines []line, share float64) float64 {
	t := 0.0
	for _, l := range lines {
		t = max(t, l.at(share))
	}
	return t
}

// span is the range of shares with which a member finishes within a time, and the slopes of both limits. As the
// time grows, low only falls and high only rises, each ever more slowly.
type span struct{ low, high, falls, rises float64 }

func spanOf(lines []line, t float64) span {
	s := span{high: 1}
	for _, l := range lines {
		if l.slope > 0 {
			if high := (t - l.base) / l.slope; high < s.high {
				s.high, s.rises = high, 1/l.slope
			}
		} else if l.slope < 0 {
			if low := (t - l.base) / l.slope; low > s.low {
				s.low, s.falls = low, -1/l.slope
			}
		}
	}
	return s
}

// maxIterations limits the iterations of [balanceShares], which usually needs only a few.
const maxIterations = 100

// balanceShares finds the token shares that minimise the time of the slowest member. It starts from a time that
// is too short and raises it by the least that the deficit requires.
func balanceShares(members [][]line) []float64 {
	t := 0.0
	for _, lines := range members {
		for _, l := range lines {
			if l.slope == 0 {
				t = max(t, l.base)
			}
		}
	}
	spans := append(make([]span, 0, maxGroupSize), make([]span, len(members))...)
	for range maxIterations {
		next, all := t, span{}
		for i, lines := range members {
			s := spanOf(lines, t)
			if s.low > s.high {
				next = max(next, t+(s.low-s.high)/(s.falls+s.rises))
			}
			all = span{all.low + s.low, all.high + s.high, all.falls + s.falls, all.rises + s.rises}
			spans[i] = s
		}
		if all.low > 1 {
			next = max(next, t+(all.low-1)/all.falls)
		}
		if all.high < 1 {
			next = max(next, t+(1-all.high)/all.rises)
		}
		if next <= t*(1+1e-15) {
			break
		}
		t = next
	}
	spare, width := 1.0, 0.0
	for _, s := range spans {
		spare, width = spare-s.low, width+s.high-s.low
	}
	shares := make([]float64, len(members))
	for i, s := range spans {
		shares[i] = s.low
		if width > 0 {
			shares[i] += (s.high - s.low) * spare / width
		}
	}
	return shares
}

// assignHeads gives count heads to member to, and each remaining head to the other member that would finish first.
func assignHeads(heads, to, count int, loads []load) []int {
	out := make([]int, len(loads))
	out[to] = count
	for range heads - count {
		at, best := 0, math.Inf(1)
		for i, l := range loads {
			if t := float64(out[i]+1) * l.attention; i != to && t < best*strict {
				at, best = i, t
			}
		}
		out[at]++
	}
	return out
}

// seqGroup is a sequence-parallel group: its nodes, with one device each, divide the tokens of every block. The
// first node is the leader. It runs head and tail and communicates with the endpoint and other stages.
type seqGroup struct {
	nodes           []int
	of              []int // the kinds of the nodes
	devices         []*Device
	rates           []Rate // at the token count of an equal share
	ports           []port
	shares          []float64
	heads           []int // per member, in the all-to-all exchange
	exchange        Exchange
	isSharded       bool      // its members exchange heads, and have memory only for their shares
	class           string    // numerics class
	chunks          float64   // number of chunks in which a block ends
	kvFraction      float64   // size of quantised K and V as a fraction of the original; 0 if not quantised
	count           float64   // number of the model's blocks
	blocks          []float64 // seconds of a block of each of the model's runs
	seconds         float64   // of all blocks
	waits           bool      // a member waits in the mean block, for the exchange or for reading its weights
	spansMachines   bool
	coded           CodedState
	scatter, gather float64 // seconds at the beginning and at the end of a stage that borders on another
	input, output   float64 // the same for a stage with the head, and with the tail
	table           *table
	marginalCosts   []float64 // see [searchSpace.marginalCosts]
	members         []*engine // each member's device, with the group's block times
	distinctMembers []*engine // the members with distinct prices, the leader first
}

// computeSeconds returns a member's time for its share, without waiting.
func (t *seqGroup) computeSeconds(i int, l load) line {
	if t.exchange == ExchangeHeads {
		return line{t.part(i) * l.attention, l.compute - l.attention}
	}
	return line{0, l.compute}
}

// exposedSeconds returns the part of that time that cannot overlap with the exchange, for a number of chunks per
// block.
func (t *seqGroup) exposedSeconds(i int, l load, chunks float64) line {
	linear := openLinear / chunks * (l.compute - l.attention)
	if t.exchange == ExchangeHeads {
		return line{t.part(i) * openAttention * l.attention, linear}
	}
	return line{0, linear + openAttention*l.attention}
}

// exposedReturnSeconds returns the same for the results of heads. They are needed at once, so only attention
// overlaps with them.
func (t *seqGroup) exposedReturnSeconds(i int, l load) line {
	return line{t.part(i) * openAttention * l.attention, l.compute - l.attention}
}

// part returns member i's fraction of the heads.
func (t *seqGroup) part(i int) float64 {
	all := 0
	for _, h := range t.heads {
		all += h
	}
	return float64(t.heads[i]) / float64(all)
}

// carries returns the bytes that member i receives and sends in a block.
func (t *seqGroup) carries(i int, of traffic) (in, out line) {
	if t.exchange == ExchangeHeads {
		return of.allToAllBytes(t.part(i))
	}
	return of.allGatherBytes(len(t.nodes))
}

// maxLines is the maximum number of [seqGroup.lines] of a member.
const maxLines = 7

// lines appends the lower limits on member i's time for a block: computing, reading its weights, and each transfer
// plus the compute time that cannot overlap with it.
func (t *seqGroup) lines(lines []line, i int, l load, of traffic, chunks float64) []line {
	own, p := t.exposedSeconds(i, l, chunks), t.ports[i]
	computes := t.computeSeconds(i, l)
	computes.base += of.work
	lines = append(lines, computes, line{l.read, 0})
	behind := func(own, bytes line, held float64) line {
		return line{own.base + bytes.base/p.rate + p.latency + held, own.slope + bytes.slope/p.rate}
	}
	in, out := t.carries(i, of)
	lines = append(lines, behind(own, in, of.rounding), behind(own, out, of.rounding), t.stagedSeconds(i, own, in, out))
	if t.exchange == ExchangeHeads {
		in, out = of.results(t.part(i))
		own = t.exposedReturnSeconds(i, l)
		lines = append(lines, behind(own, in, 0), behind(own, out, 0))
	}
	return lines
}

// block returns the slowest member's time for a block, averaged over the model's first block and all later ones.
func (t *seqGroup) block(c Cost) float64 {
	if t.exchange == ExchangeState {
		return t.codedBlock(c)
	}
	var space [maxLines]line
	first, other, of := 0.0, 0.0, t.blockTraffic(trafficOf(c))
	for i, share := range t.shares {
		l := loadOf(c, t.devices[i], t.rates[i])
		first = max(first, min(longest(t.lines(space[:0], i, l, of, 1), share), t.withRedundantKeys(l, share))) // no earlier block sends its K and V in chunks
		other = max(other, longest(t.lines(space[:0], i, l, of, t.chunks), share))
	}
	return other + max(first-other, 0)/t.count // The search takes the later blocks as a lower bound.
}

// keysFraction is the part of a block's time outside attention that its K and V take.
const keysFraction = 1.0 / 6

// withRedundantKeys returns a member's seconds for the first block if it computes K and V for all tokens, and so
// waits for nothing. They are infinite for a group that cannot count on that.
func (t *seqGroup) withRedundantKeys(l load, share float64) float64 {
	if t.chunks == 1 || t.exchange == ExchangeHeads || t.kvFraction > 0 {
		return math.Inf(1)
	}
	return max(l.read, share*l.compute+(1-share)*keysFraction*(l.compute-l.attention))
}

// price is [engine.price] for a group. It returns the time of the slowest member, and the memory of the leader.
func (t *seqGroup) price(r role, of func(*engine) (stageCost, bool)) (stageCost, bool) {
	out, ok := of(t.distinctMembers[0])
	if !ok {
		return out, false
	}
	for _, e := range t.distinctMembers[1:] {
		c, ok := of(e)
		if !ok {
			return c, false
		}
		if c.total() > out.total() {
			out.compute, out.expansion, out.stream, out.stall = c.compute, c.expansion, c.stream, c.stall
		}
	}
	if r&first == 0 {
		out.compute += t.scatter
	} else {
		out.compute += t.input
	}
	if r&last == 0 {
		out.compute += t.gather
	} else {
		out.compute += t.output
	}
	return out, true
}

// newSeqGroup returns the group of these nodes with the given exchange, or nil if they cannot form one.
func (f *searchSpace) newSeqGroup(nodes []int, by Exchange) *seqGroup {
	n, m := len(nodes), f.model
	t := &seqGroup{exchange: by, coded: m.Coded, nodes: f.chooseLeader(nodes)}
	if by == ExchangeShards {
		t.exchange, t.isSharded = ExchangeHeads, true
	}
	t.spansMachines = f.countOnMachine(nodes[0], nodes) < n
	var loads []load
	for _, i := range t.nodes {
		d, rate := f.memberDevice(i, n)
		p := f.port(i, t.nodes)
		if d == nil || !(p.rate > 0) || len(t.devices) > 0 && (d.Kind != t.devices[0].Kind || d.Kernels != t.devices[0].Kernels) {
			return nil
		}
		t.devices, t.rates, t.ports = append(t.devices, d), append(t.rates, rate), append(t.ports, p)
		loads = append(loads, f.mean(d, rate))
	}
	if t.class = sharedClass(t.devices, m.ComputeDType); t.isSharded {
		t.class = ShardClass(t.class, n)
	}
	if f.onlyClass != "" && f.onlyClass != t.class || !f.problem.Constraints.allowsGroupClass(t.class) {
		return nil
	}
	t.chooseKVFormat(f)
	t.count, t.chunks = float64(m.Blocks()), tailChunks(t.class)
	if t.isSharded {
		if t.chunks = 1; !t.partitionShards(f, loads) {
			return nil
		}
		t.time(m)
		return t
	}
	whole := m.meanTraffic()
	of := t.blockTraffic(whole)
	if by == ExchangeState {
		t.partitionTiles(loads, of)
		t.priceBoundaries(m)
		t.time(m)
		return t
	}
	if by != ExchangeHeads {
		t.partitionTokens(loads, of)
		t.time(m)
		return t
	}
	if m.Heads < n || math.Abs(whole.kv-2*whole.q) > 1e-9*whole.kv { // heads that share K and V cannot be separated
		return nil
	}
	swift := 0
	for i, l := range loads {
		if l.compute < loads[swift].compute*strict {
			swift = i
		}
	}
	var best *seqGroup
	for count := range m.Heads + 1 {
		t.heads = assignHeads(m.Heads, swift, count, loads)
		bar := math.Inf(1) // the time to beat, in seconds
		if best != nil && best.worthy() {
			bar = best.seconds
		}
		if t.attending(m, loads) >= bar || t.partitionTokens(loads, of)*t.count >= bar {
			continue
		}
		if t.time(m); t.beats(best) {
			one := *t
			best = &one
		}
	}
	return best
}

// allowsGroupClass reports whether a sequence-parallel group may have a numerics class.
func (c Constraints) allowsGroupClass(class string) bool {
	if IsShardClass(class) { // Its plan repeats its output, because the shares never change.
		return !c.BitIdentical && c.Numerics != NumericsOne
	}
	return !IsSeqParallelClass(class) || !c.BitIdentical && c.Numerics != NumericsStable
}

// minShare is the smallest share of the tokens that justifies a member's copy of the weights.
const minShare = 0.1

func (t *seqGroup) worthy() bool { return slices.Min(t.shares) >= minShare }

// beats reports whether t is better than o. It prefers a group whose members all have at least minShare, and
// then the faster one.
func (t *seqGroup) beats(o *seqGroup) bool {
	if o == nil || t.worthy() != o.worthy() {
		return o == nil || t.worthy()
	}
	return t.seconds < o.seconds*strict
}

// attending returns the busiest member's attention time over all blocks.
func (t *seqGroup) attending(m Model, loads []load) float64 {
	maximum := 0.0
	for i, l := range loads {
		maximum = max(maximum, t.part(i)*l.attention)
	}
	return maximum * float64(m.Blocks())
}

// partitionTokens divides the tokens among the members. It returns the seconds of the mean block, which is a
// lower bound on the mean over all blocks.
func (t *seqGroup) partitionTokens(loads []load, of traffic) (last float64) {
	lines, all := make([][]line, 0, maxGroupSize), make([]line, 0, maxGroupSize*maxLines)
	for i, l := range loads {
		from := len(all)
		all = t.lines(all, i, l, of, t.chunks)
		lines = append(lines, all[from:])
	}
	t.shares, t.waits = balanceShares(lines), false
	for i := range lines {
		last = max(last, longest(lines[i], t.shares[i]))
	}
	for i := range lines {
		t.waits = t.waits || lines[i][0].at(t.shares[i]) < last*(1-1e-9)
	}
	return last
}

// time prices the model's blocks at the group's shares.
func (t *seqGroup) time(m Model) {
	t.blocks, t.seconds = nil, 0
	for _, r := range m.realRuns() {
		seconds := t.block(r.Block)
		t.blocks = append(t.blocks, seconds)
		t.seconds += seconds * float64(r.Count)
	}
}

// chooseLeader moves to the front the node on which head, tail and the endpoint's hops take the least time.
func (f *searchSpace) chooseLeader(nodes []int) []int {
	nodes = slices.Sorted(slices.Values(nodes))
	minimum, lead := math.Inf(1), 0
	for k, i := range nodes {
		d, _ := f.memberDevice(i, len(nodes))
		if d == nil {
			continue
		}
		rate, _ := d.rate(f.model.ComputeDType, f.model.Tokens)
		a, b := partSeconds(f.model.Head, d, rate), partSeconds(f.model.Tail, d, rate)
		if t := a.compute + a.expansion + b.compute + b.expansion + endpointHops(f.model, f.endpointLinks[i], first|last); t < minimum {
			minimum, lead = t, k
		}
	}
	first := nodes[lead]
	return append([]int{first}, slices.Delete(nodes, lead, lead+1)...)
}

// groupEngine returns the group as the search sees it.
func (f *searchSpace) groupEngine(t *seqGroup) *engine {
	m := f.model
	t.members, t.distinctMembers = nil, nil
	for k, i := range t.nodes {
		e := f.singleDevice(i, t.devices[k])
		f.addRemoteTiers(e, t, k)
		share := func(s *share, c Cost) {
			s.compute = t.block(c)
			s.scratch += t.exchangeBytes(c)
			if k > 0 && t.spares(m) {
				s.weights -= c.MinorWeights
			}
		}
		for r := range m.Runs {
			share(&e.runs[r+2-len(m.Runs)], m.Runs[r].Block)
		}
		if m.fold != nil {
			for r := range e.kinds {
				share(&e.kinds[r], m.fold.kinds[r])
			}
		}
		if t.isSharded {
			t.reserveShard(f, e, k)
		}
		if k > 0 { // the other members wait for the leader's head and tail
			e.head.seconds, e.tail.seconds = t.members[0].head.seconds, t.members[0].tail.seconds
		}
		t.members = append(t.members, e)
		if !slices.ContainsFunc(t.distinctMembers, e.equals) {
			t.distinctMembers = append(t.distinctMembers, e)
		}
	}
	out := *t.members[0]
	out.seqGroup, out.nodes = t, t.nodes
	out.class = t.class
	for _, e := range t.members {
		out.spread, out.published = max(out.spread, e.spread), out.published || e.published
	}
	return &out
}

// sharedClass returns the numerics class of a sequence-parallel group of these devices.
func sharedClass(devices []*Device, compute DType) string {
	var all []string
	alike := true
	for _, d := range devices {
		all, alike = append(all, d.NumericsClass(compute, 1)), alike && d.BatchInvariant
	}
	return SeqParallelClass(all, alike)
}

// SeqParallelClass returns the numerics class of a sequence-parallel group, given the classes of its members. It is the
// class of one device if all members have that class and are batch-invariant. alike declares that they are, and
// the native engine always is.
func SeqParallelClass(members []string, alike bool) string {
	all := slices.Sorted(slices.Values(members))
	all = slices.Compact(all)
	if len(all) == 1 && (alike || strings.HasPrefix(all[0], exact)) {
		return all[0]
	}
	return fmt.Sprintf("%s%s%d", strings.Join(all, "+"), sharedSuffix, len(members))
}

// IsSeqParallelClass reports whether a numerics class is that of a sequence-parallel group whose output is not
// bit-identical to one device's.
func IsSeqParallelClass(class string) bool { return strings.Contains(class, sharedSuffix) }

// sharedSuffix marks the class of a sequence-parallel group that is not batch-invariant.
const sharedSuffix = "/tokens"

// realRuns returns the model's own runs, before folding.
func (m Model) realRuns() []Run {
	if m.fold != nil {
		return m.fold.runs
	}
	return m.Runs
}

// divisible reports whether the model supports sequence parallelism.
func (m Model) divisible() bool {
	return !slices.ContainsFunc(m.realRuns(), func(r Run) bool { return r.Block.KeyValue <= 0 })
}

// port returns the link from node i to a group's other members: the worst rate and latency in either direction.
func (f *searchSpace) port(i int, others []int) port {
	n := &f.nodes[i]
	here := f.countOnMachine(i, others)
	if here == len(others) {
		return port{n.Bus, n.PeerLatency}
	}
	sharers := here
	if f.noRemoteMemory { // other pipelines use the machine's other devices
		sharers = f.countOnMachine(i, f.allNodes())
	}
	peers, _ := f.peerRate(i, others)
	out := port{min(n.Link.BytesPerSecond/float64(sharers), peers), 0} // the machine's devices share its NIC
	if here > 1 {
		out.rate = min(out.rate, n.Bus)
	}
	for _, j := range others {
		if f.nodes[j].machine() == n.machine() {
			continue
		}
		for _, way := range [][2]int{{i, j}, {j, i}} {
			if l := f.pairs[[2]NodeID{f.nodes[way[0]].ID, f.nodes[way[1]].ID}]; l != nil {
				out.rate, out.latency = min(out.rate, l.BytesPerSecond), max(out.latency, l.Latency)
				continue
			}
			out.latency = max(out.latency, f.nodes[i].Link.Latency, f.nodes[j].Link.Latency)
			a, inA := f.rackOf(i)
			b, inB := f.rackOf(j)
			for _, r := range []struct {
				at int
				in bool
			}{{a, inA}, {b, inB}} {
				if r.in && !(inA && inB && a == b) {
					rack := f.problem.Groups[r.at]
					out.rate, out.latency = min(out.rate, rack.BytesPerSecond), max(out.latency, rack.Latency)
				}
			}
		}
	}
	return out
}

// memberDevice returns a node's device for sequence parallelism, with its rates at the token count of one of n
// members.
func (f *searchSpace) memberDevice(i, n int) (*Device, Rate) {
	var best *Device
	var rate Rate
	minimum := math.Inf(1)
	for _, d := range f.nodes[i].computing(f.model) {
		r, _ := d.rate(f.model.ComputeDType, f.model.Tokens/float64(n))
		if t := f.mean(d, r).compute; t < minimum {
			best, rate, minimum = d, r, t
		}
	}
	return best, rate
}

// loadOf returns a block's times on a device.
func loadOf(c Cost, d *Device, r Rate) load {
	l := load{compute: partSeconds(c, d, r).compute, attention: c.Attention / r.Attention, read: readSeconds(c, d)}
	if c.Coded.Codes > 0 {
		l.repeated = min(l.compute, c.Coded.Linear/r.Linear+float64(c.Coded.Elementwise)/d.Memory)
	}
	return l
}

// mean returns the times of the mean block on a device.
func (f *searchSpace) mean(d *Device, r Rate) load {
	var out load
	n := 0.0
	for _, run := range f.model.realRuns() {
		l, k := loadOf(run.Block, d, r), float64(run.Count)
		out.compute, out.attention, out.read, n = out.compute+k*l.compute, out.attention+k*l.attention, out.read+k*l.read, n+k
		out.repeated += k * l.repeated
	}
	return load{out.compute / n, out.attention / n, out.read / n, out.repeated / n}
}

// trafficOf returns a block's traffic. The codes of a coded state take the place of K and V.
func trafficOf(c Cost) traffic {
	return traffic{q: float64(c.Query), kv: float64(cmp.Or(c.Coded.Codes, c.KeyValue))}
}

// meanTraffic returns the traffic of the mean block.
func (m Model) meanTraffic() traffic {
	var out traffic
	n := 0.0
	for _, r := range m.realRuns() {
		of, k := trafficOf(r.Block), float64(r.Count)
		out.q, out.kv, n = out.q+k*of.q, out.kv+k*of.kv, n+k
	}
	return traffic{q: out.q / n, kv: out.kv / n}
}
