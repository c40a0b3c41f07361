// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"math"
	"slices"
)

// Members of a sequence-parallel group may offload blocks to the RAM of other nodes: see "Members with remote
// donors" in doc.go. The search runs again with an unlimited quota for each member, which gives the lower
// bound. Every plan that it finds is then repriced with the lenders' memory and bandwidth divided among the
// members.

// remoteQuota is the RAM that a member of a sequence-parallel group may use on another node.
type remoteQuota struct {
	lender       int   // node index, or anyone for an unlimited quota on all nodes
	bytes, space Bytes // the capacity and the limit for whole blocks, as in [source]
	users        int   // members that read from the lender
}

const anyone = -1

// sharedLink is a link that carries offloaded blocks in addition to the activations of a sequence-parallel
// group.
type sharedLink struct {
	rate float64 // 0 if the link carries no activations
	rows float64 // bytes of activations of the mean block
}

// seconds returns the time to carry the activations of so many blocks, plus further bytes.
func (l sharedLink) seconds(blocks int, bytes float64) float64 {
	if l.rate == 0 {
		return 0
	}
	return (float64(blocks)*l.rows + bytes) / l.rate
}

// sharedLinkSeconds returns the time that the busiest link needs for a member's remote weights and for the
// activations of its stage. It is 0 if the member uses no remote memory.
func (e *engine) sharedLinkSeconds(bytes Bytes, blocks int) (seconds float64) {
	if e.inlet.rate == 0 {
		return 0
	}
	borrowed := Bytes(0)
	for _, s := range e.sources {
		n := min(bytes, s.capacity)
		if bytes -= n; s.kind == TierRemote && n > 0 {
			borrowed += n
			seconds = max(seconds, s.outlet.seconds(blocks, float64(n)*float64(s.users)), e.inlet.seconds(blocks, float64(borrowed)))
		}
	}
	return seconds
}

// addRemoteTiers gives the engine of a group's member k its quota on other nodes.
func (f *searchSpace) addRemoteTiers(e *engine, t *seqGroup, k int) {
	credits := f.quotas[t.nodes[k]]
	if len(credits) == 0 || t.devices[k].Kind != KindGPU {
		return
	}
	in, _ := f.sharedLinks(t, k)
	for _, c := range credits {
		s := source{kind: TierRemote, where: "other nodes", capacity: c.bytes, space: c.space, rate: min(in.rate, t.devices[k].HostToDevice)}
		if c.lender != anyone {
			n := &f.nodes[c.lender]
			s.where, s.rate, s.users = n.Label(), min(s.rate, n.Link.BytesPerSecond/float64(c.users)), c.users
			if at := slices.Index(t.nodes, c.lender); at >= 0 {
				_, s.outlet = f.sharedLinks(t, at)
			}
		}
		e.sources = append(e.sources, s)
	}
	e.sources = sortSources(e.sources)
	// An unlimited quota must give a lower bound. If a slower tier follows it, a plan could borrow less and leave
	// the link to the activations, so the link is not charged then.
	if n := len(e.sources); credits[0].lender != anyone || n > 0 && e.sources[n-1].kind == TierRemote {
		e.inlet = in
	}
}

// sharedLinks returns member k's share of its network interface, in both directions.
func (f *searchSpace) sharedLinks(t *seqGroup, k int) (in, out sharedLink) {
	here := f.countOnMachine(t.nodes[k], t.nodes)
	rate := f.nodes[t.nodes[k]].Link.BytesPerSecond / float64(here)
	if here == len(t.nodes) { // the activations do not leave the machine
		return sharedLink{rate: rate}, sharedLink{rate: rate}
	}
	gets, gives := t.carries(k, t.blockTraffic(f.model.meanTraffic()))
	return sharedLink{rate, gets.at(t.shares[k])}, sharedLink{rate, gives.at(t.shares[k])}
}

// improveWithRemoteQuotas tries to improve a plan by letting members use remote memory, and lowers the bound
// accordingly.
func (f *searchSpace) improveWithRemoteQuotas(m mode, list []stagePart, bound float64) ([]stagePart, float64, error) {
	g := f.withUnlimitedQuotas()
	if g == nil {
		return list, bound, nil
	}
	b := &incumbent{f: f, mode: m, value: math.Inf(1)}
	b.take(list)
	b.charge = func(relaxed []stagePart) []stagePart {
		p, misfit := f.price(relaxed)
		if misfit != nil {
			return nil
		}
		v := m.of(p.s, p.x)
		if bound = min(bound, v); v >= b.value {
			return nil
		}
		return f.withRealQuotas(relaxed, p)
	}
	c := g.findGroups()
	low := g.lowerBoundOf(c, f.problem.Constraints.Split == SplitTokens)
	g.tryWholeModelOnGroups(c, b)
	lower := low.multiHost(m, low.blocks)
	if b.value > lower*(1+proof) && lower < m.ceiling() {
		var err error
		if lower, err = g.searchHybrid(c, b, low); err != nil {
			return nil, 0, err
		}
	}
	return b.list, min(bound, lower, b.value), nil
}

// withUnlimitedQuotas returns a relaxation in which every member that needs remote memory has all that other
// nodes lend. It returns nil if no member needs any.
func (f *searchSpace) withUnlimitedQuotas() *searchSpace {
	if !f.anyNodeLends() || !f.model.divisible() {
		return nil
	}
	lent := make([]Bytes, len(f.nodes))
	all := Bytes(0)
	for _, j := range f.quotaLenders() {
		lent[j] = min(f.nodes[j].Lend, f.model.Weights())
		all += lent[j]
	}
	g := *f
	g.quotas = map[int][]remoteQuota{}
	for _, i := range f.usableNodes() {
		if n := &f.nodes[i]; n.Member && all > lent[i] && f.needsRemoteMemory(i) {
			g.quotas[i] = []remoteQuota{{lender: anyone, bytes: min(all-lent[i], f.model.Weights())}}
		}
	}
	if len(g.quotas) == 0 {
		return nil
	}
	g.seqGroupCache = make(map[string]*seqGroup, len(f.seqGroupCache))
	for key, t := range f.seqGroupCache {
		if t != nil && slices.ContainsFunc(t.nodes, func(i int) bool { return g.quotas[i] != nil }) {
			t = t.withoutPrices()
		}
		g.seqGroupCache[key] = t
	}
	return &g
}

// withoutPrices returns the same group without the prices that depend on its members' memory.
func (t *seqGroup) withoutPrices() *seqGroup {
	out := *t
	out.table, out.marginalCosts, out.members, out.distinctMembers = nil, nil, nil, nil
	return &out
}

// quotaLenders returns the nodes that hold blocks for members.
func (f *searchSpace) quotaLenders() (out []int) {
	for j := range f.nodes {
		if n := &f.nodes[j]; f.canLend(j) && n.Lend > 0 {
			out = append(out, j)
		}
	}
	return out
}

// needsRemoteMemory reports whether node i, as a member, may have to stream more than fits in the tiers that
// are as fast as remote memory.
func (f *searchSpace) needsRemoteMemory(i int) bool {
	var maximum Cost
	for _, r := range f.model.Runs {
		maximum = maximum.joined(r.Block, true)
	}
	ends := f.model.Head.joined(f.model.Tail, true)
	held := 2 * bufferedBlocks * (maximum.KeyValue + 2*maximum.Query) // more than [seqGroup.exchangeBytes] of any group
	need := f.model.Weights() + 2*maximum.Weights + max(maximum.Staging, ends.Staging) + Bytes(f.problem.Constraints.inFlight())*max(maximum.Scratch+held, ends.Scratch)
	return slices.ContainsFunc(f.nodes[i].computing(f.model), func(d *Device) bool {
		e, rate := f.singleDevice(i, d), min(f.nodes[i].Link.BytesPerSecond, d.HostToDevice)
		left := need - e.available
		for _, s := range e.sources {
			if s.rate >= rate {
				left -= min(s.capacity, max(left, 0))
			}
		}
		return d.Kind == KindGPU && rate > 0 && left > 0
	})
}

// remoteDemand is the bytes that a member stores on other nodes, by their labels.
type remoteDemand struct {
	node  int
	group []int
	bytes Bytes
	from  map[string]Bytes
}

// remoteDemands returns the demands of a pipeline's members, and the RAM that each node can still lend.
func (f *searchSpace) remoteDemands(list []stagePart, p *priced) (all []remoteDemand, left []Bytes) {
	left = make([]Bytes, len(f.nodes))
	for j := range f.nodes {
		left[j] = max(f.nodes[j].RAM, f.nodes[j].Lend)
	}
	keeps := func(i, degree int, tiers []Tier) remoteDemand {
		d := remoteDemand{node: i, from: map[string]Bytes{}}
		for _, t := range tiers {
			switch t.Kind {
			case TierRAM:
				left[i] -= t.Bytes * Bytes(degree)
			case TierRemote:
				d.bytes, d.from[t.Where] = d.bytes+t.Bytes, t.Bytes
			}
		}
		return d
	}
	for at, s := range p.stages {
		e := list[at].engine
		for k, i := range e.members() {
			if e.seqGroup == nil {
				keeps(i, e.degree, s.Tiers)
			} else if d := keeps(i, 1, s.Members[k].Tiers); d.bytes > 0 {
				d.group = e.nodes
				all = append(all, d)
			}
		}
	}
	for j := range left {
		left[j] = max(0, min(left[j], f.nodes[j].Lend))
	}
	return all, left
}

// withRealQuotas reprices a pipeline p that was found with unlimited quotas, using the memory that really
// exists. It returns nil if that memory is not enough.
func (f *searchSpace) withRealQuotas(list []stagePart, p *priced) []stagePart {
	wants, left := f.remoteDemands(list, p)
	if len(wants) == 0 {
		return list
	}
	h := *f
	h.quotas = f.assignQuotas(wants, slices.Clone(left))
	for { // drop unused quotas until none remain, which gives the others more of the lender's link
		splitSpareMemory(h.quotas, left)
		list = slices.Clone(list)
		for at := range list {
			if t := list[at].engine.seqGroup; t != nil {
				list[at].engine = h.groupEngine(t.withoutPrices())
			}
		}
		p, misfit := f.price(list)
		if misfit != nil {
			return nil
		}
		owed, free := f.remoteDemands(list, p)
		used, unused := map[int][]remoteQuota{}, 0
		for _, d := range owed {
			for _, c := range h.quotas[d.node] {
				if n := d.from[f.nodes[c.lender].Label()]; n > 0 {
					used[d.node], unused = append(used[d.node], c), unused-1
					free[c.lender] -= n
				}
			}
		}
		for _, all := range h.quotas {
			unused += len(all)
		}
		if slices.Min(free) < 0 {
			return nil
		}
		if h.quotas = used; unused == 0 {
			return list
		}
	}
}

// assignQuotas meets each member's demand from the lenders with the most spare bandwidth. If memory is short,
// members without a disk come first and the others get equal fractions of their demand.
func (f *searchSpace) assignQuotas(wants []remoteDemand, left []Bytes) map[int][]remoteQuota {
	lenders, users := f.quotaLenders(), make([]float64, len(f.nodes))
	var wanted, there float64
	for _, d := range wants {
		wanted += float64(d.bytes)
	}
	for _, j := range lenders {
		there += float64(left[j])
	}
	slices.SortStableFunc(wants, func(a, b remoteDemand) int {
		return boolInt(f.nodes[a.node].Disk > 0) - boolInt(f.nodes[b.node].Disk > 0)
	})
	out := map[int][]remoteQuota{}
	for _, d := range wants {
		need := d.bytes
		if f.nodes[d.node].Disk > 0 && there < wanted {
			need = Bytes(float64(need) * there / wanted)
		}
		wanted -= float64(d.bytes)
		spare := func(j int) float64 { // the group's activations count as one more reader
			return f.nodes[j].Link.BytesPerSecond / (users[j] + 1 + float64(boolInt(slices.Contains(d.group, j))))
		}
		slices.SortStableFunc(lenders, func(a, b int) int { return cmp.Compare(spare(b), spare(a)) })
		for _, j := range lenders {
			if n := min(need, left[j]); n > 0 && j != d.node {
				left[j], need, there = left[j]-n, need-n, there-float64(n)
				users[j]++
				out[d.node] = append(out[d.node], remoteQuota{lender: j, bytes: n})
			}
		}
	}
	return out
}

// splitSpareMemory counts each lender's users and divides its spare memory among them, so that quotas can be
// rounded to whole blocks.
func splitSpareMemory(credits map[int][]remoteQuota, has []Bytes) {
	users, left := make([]int, len(has)), slices.Clone(has)
	for _, all := range credits {
		for _, c := range all {
			users[c.lender]++
			left[c.lender] -= c.bytes
		}
	}
	for _, all := range credits {
		for k := range all {
			c := &all[k]
			c.users = users[c.lender]
			c.space = c.bytes + left[c.lender]/Bytes(c.users)
		}
	}
}
