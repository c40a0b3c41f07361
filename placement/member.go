// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Split selects the parallelism: pipeline (layers), sequence (tokens) or tensor. It decides how machines divide
// a model.
type Split string

// The splits. If [Constraints] names none, a plan uses only pipeline parallelism.
const (
	SplitLayers Split = "layers" // pipeline parallelism: each node runs its own blocks
	SplitTokens Split = "tokens" // sequence parallelism: the members run the same blocks, each for a share of the tokens
	SplitTensor Split = "tensor" // tensor parallelism: the devices of a node or an island divide each block's weights
	SplitSums   Split = "sums"   // tensor parallelism that may add partial sums, which transfers less but changes the output
	SplitAuto   Split = "auto"   // the fastest of these
)

// Exchange is the collective that a sequence-parallel group runs in every block: an all-gather of K and V, a
// Ulysses-style all-to-all by heads, or an all-gather of the coded state.
type Exchange string

// The exchanges. None of them changes the output.
const (
	ExchangeRows  Exchange = "rows"  // all-gather of K and V: each member attends for its own tokens
	ExchangeHeads Exchange = "heads" // all-to-all of Q, K and V: each member attends for all tokens in its own heads
	ExchangeState Exchange = "state" // codes of the hidden state: the only exchange of a model with a [CodedState]
	// ExchangeShards is ExchangeHeads between members that have memory only for their own share. See [ShardCost].
	ExchangeShards Exchange = "shards"
)

// Member is one device of a sequence-parallel group. It holds the weights of all of the stage's blocks.
type Member struct {
	Node              NodeID           `json:"node"`
	Name              string           `json:"name"` // the node's label
	Device            string           `json:"device"`
	Class             string           `json:"class"`           // the device's numerics class when it works alone
	Share             float64          `json:"share"`           // fraction of the tokens; the members' shares add up to 1
	Heads             int              `json:"heads,omitempty"` // number of its attention heads, in the all-to-all exchange
	Slots             int              `json:"slots"`           // this field and the next seven are as in [Stage]
	Ring              int              `json:"ring"`
	Tiers             []Tier           `json:"tiers"`
	Offloaded         []OffloadedRange `json:"-"`
	FitsWholeBlocks   bool             `json:"-"`
	Weights           Bytes            `json:"weight_bytes"`
	Peak              Bytes            `json:"peak_bytes"`
	Available         Bytes            `json:"available_bytes"`
	Compute           float64          `json:"compute_seconds"`        // per forward, for its share
	DequantiseSeconds float64          `json:"streaming_seconds"`      // dequantisation that compute does not hide
	Stream            float64          `json:"stream_seconds"`         // copies of weights per forward, hidden or not
	Exchanged         float64          `json:"exchange_seconds"`       // time per forward in which its link carries activations, hidden or not
	Load              float64          `json:"load_seconds"`           // 0 if the node's load rate is unknown
	OmittedWeights    Bytes            `json:"spared_bytes,omitempty"` // weights that it does not load, because only other members' tokens use them
}

// ExchangeLink is the bottleneck link of a sequence-parallel group's exchange.
type ExchangeLink struct {
	Node          NodeID  `json:"node,omitempty"`
	RequiredRate  float64 `json:"needs_bytes_per_second"` // the rate at which compute hides the exchange
	AvailableRate float64 `json:"has_bytes_per_second"`
}

// allowsSeqParallel reports whether nodes may form sequence-parallel groups.
func (c Constraints) allowsSeqParallel() bool { return c.Split == SplitTokens || c.Split == SplitAuto }

// requiresGroups reports whether devices must form sequence-parallel or tensor-parallel groups.
func (c Constraints) requiresGroups() bool {
	return c.Split == SplitTokens || c.requiresTensorParallel()
}

// requiresTensorParallel reports whether devices must form tensor-parallel groups.
func (c Constraints) requiresTensorParallel() bool {
	return c.Split == SplitTensor || c.Split == SplitSums
}

// SetSplit selects a split. SplitLayers and SplitTokens also forbid tensor parallelism, and changing from them to
// another split allows it again.
func (c *Constraints) SetSplit(s Split) {
	whole := func(s Split) bool { return s == SplitLayers || s == SplitTokens }
	switch {
	case whole(s):
		c.MaxDegree = 1
	case whole(c.Split):
		c.MaxDegree = 0
	}
	c.Split = s
}

// describe fills in the stage's members and their exchange.
func (t *seqGroup) describe(f *searchSpace, s *Stage, p stagePart, r role) {
	s.Split, s.Exchange = SplitTokens, t.exchange
	if t.isSharded {
		s.Exchange = ExchangeShards
	}
	if t.kvFraction > 0 {
		s.KV = KVInt8
	}
	runs := f.model.realRuns()
	each := func(do func(run Run, blocks float64)) {
		for k, blocks := range s.Runs {
			do(runs[k], float64(blocks))
		}
	}
	alone := 0.0 // seconds of the blocks without any waiting
	each(func(run Run, blocks float64) {
		maximum := 0.0
		for i, d := range t.devices {
			maximum = max(maximum, t.busy(i, loadOf(run.Block, d, t.rates[i]), t.blockTraffic(trafficOf(run.Block))))
		}
		alone += blocks * maximum
	})
	tight := 0.0
	for i, e := range t.members {
		cost, _ := f.cost(stagePart{e, p.x, p.y}, s.First, r)
		n := &f.nodes[t.nodes[i]]
		m := Member{
			Node: n.machine(), Name: n.Label(), Device: e.devices[0], Share: t.shares[i], Class: e.class,
			Slots: cost.slots, Ring: cost.ring, Tiers: e.tiers(cost, p.x, p.y), Weights: cost.weights, Peak: cost.peak, Available: e.available,
			DequantiseSeconds: cost.expansion, Stream: cost.stream,
		}
		m.Offloaded, m.FitsWholeBlocks = e.offloadRanges(cost, s.First, p.x, p.y)
		if t.heads != nil {
			m.Heads = t.heads[i]
		}
		var all, back exchangeLoad
		each(func(run Run, blocks float64) {
			of, l := t.blockTraffic(trafficOf(run.Block)), loadOf(run.Block, t.devices[i], t.rates[i])
			m.Compute += blocks * t.busy(i, l, of)
			if t.exchange == ExchangeState {
				c := t.codedMember(i, l, of)
				all.bytes += blocks * c.bytes
				all.open += blocks * (c.late/c.chunks + c.arrival)
				return
			}
			add := func(to *exchangeLoad, in, out, open line) {
				to.bytes += blocks * max(in.at(m.Share), out.at(m.Share))
				to.open += blocks * (open.at(m.Share) + t.ports[i].latency)
			}
			in, out := t.carries(i, of)
			add(&all, in, out, t.exposedSeconds(i, l, t.chunks))
			if t.exchange == ExchangeHeads {
				in, out = of.results(t.part(i))
				add(&back, in, out, t.exposedReturnSeconds(i, l))
			}
		})
		m.Exchanged = all.bytes / t.ports[i].rate
		if i > 0 && t.spares(f.model) {
			each(func(run Run, blocks float64) { m.OmittedWeights += Bytes(blocks) * run.Block.MinorWeights })
		}
		if n.Load > 0 {
			m.Load = float64(cost.weights+cost.bytes) / n.Load
		}
		if needs := max(all.requiredRate(alone), back.requiredRate(alone)); needs/t.ports[i].rate > tight {
			tight = needs / t.ports[i].rate
			s.ExchangeLink = ExchangeLink{Node: t.limitingMachine(f, i), RequiredRate: needs, AvailableRate: t.ports[i].rate}
		}
		s.Members = append(s.Members, m)
	}
}

// exchangeLoad is the bytes that a member exchanges in a forward, and the seconds of the forward that cannot
// overlap with them.
type exchangeLoad struct{ bytes, open float64 }

// requiredRate returns the link rate at which the exchange does not delay a forward of so many seconds, or 0 if
// there is no such rate.
func (p exchangeLoad) requiredRate(seconds float64) float64 {
	if seconds <= p.open {
		return 0
	}
	return p.bytes / (seconds - p.open)
}

// busy returns member i's seconds for its share of a block, without waiting.
func (t *seqGroup) busy(i int, l load, of traffic) float64 {
	if t.exchange == ExchangeState {
		return t.codedMember(i, l, of).busy
	}
	return max(t.computeSeconds(i, l).at(t.shares[i])+of.work, l.read)
}

// HeadFraction returns a member's fraction of the attention heads, in the all-to-all exchange.
func (s *Stage) HeadFraction(member int) float64 {
	all := 0
	for _, m := range s.Members {
		all += m.Heads
	}
	return float64(s.Members[member].Heads) / float64(max(1, all))
}

// HeadGroups returns the number of equal groups in which heads are exchanged, or 0 if they are not exchanged. It
// is the smallest number that gives each member whole groups, subject to a minimum, so that attention can start
// before all heads have arrived.
func (s *Stage) HeadGroups() int {
	all, common := 0, 0
	for _, m := range s.Members {
		all += m.Heads
		for a := m.Heads; a > 0; {
			a, common = common%a, a
		}
	}
	if common == 0 {
		return 0
	}
	groups, minimum := all/common, minHeadGroups
	if s.Exchange == ExchangeShards {
		minimum = ShardHeadGroups
	}
	for n := groups; n <= all; n += groups {
		if all%n == 0 && n >= minimum {
			return n
		}
	}
	return all
}

// minHeadGroups is the minimum number of head groups that agents send in sequence.
const minHeadGroups = 4

// ShareText returns a text such as "54 % of tokens".
func (m Member) ShareText() string { return fmt.Sprintf("%.0f %% of tokens", 100*m.Share) }

// stage returns a Stage with the member's tiers and staging buffers.
func (m Member) stage() Stage { return Stage{Tiers: m.Tiers, Ring: m.Ring, Slots: m.Slots} }

// SeqParallelText summarises the plan's sequence parallelism in one line, such as "tokens over 2 nodes: 18.9 s/it, one
// host 34.5; needs 2.5 Gbit/s, has 9.4". It returns "" if the plan has none.
func (p *Plan) SeqParallelText() string {
	for i := range p.Stages {
		s := &p.Stages[i]
		if len(s.Members) == 0 {
			continue
		}
		over := s.over()
		if s.KV != "" {
			over += ", K and V in 8 bits"
		}
		if p.StateBits > 0 {
			over += fmt.Sprintf(", state in %d bits", p.StateBits)
		}
		text := fmt.Sprintf("tokens over %s: %s", over, PerStep(p.StepSeconds))
		if p.Single.Fits {
			one := Seconds(p.Single.StepSeconds)
			if _, unit, _ := strings.Cut(one, " "); strings.HasSuffix(Seconds(p.StepSeconds), " "+unit) { // do not repeat the unit
				one = strings.TrimSuffix(one, " "+unit)
			}
			if s.machines() == 1 {
				text += ", without sharing " + one
			} else {
				text += ", one host " + one
			}
		}
		if needs := p.BandwidthText(); needs != "" {
			text += "; " + needs
		}
		return text
	}
	return ""
}

// over returns a text such as "2 nodes" or "4 devices of 2 nodes".
func (s *Stage) over() string {
	n := s.machines()
	if n == len(s.Members) {
		return plaintext.Count(n, "node")
	}
	if n == 1 {
		return plaintext.Count(len(s.Members), "device")
	}
	return fmt.Sprintf("%s of %s", plaintext.Count(len(s.Members), "device"), plaintext.Count(n, "node"))
}

// BandwidthText compares the bandwidth that a sequence-parallel group needs on its bottleneck link with that link's
// rate, as in "needs 2.5 Gbit/s, has 9.4". It returns "" if nothing is exchanged over a limited link.
func (p *Plan) BandwidthText() string {
	for _, s := range p.Stages {
		if w := s.ExchangeLink; w.RequiredRate > 0 {
			return fmt.Sprintf("needs %s Gbit/s, has %s", gigabits(w.RequiredRate), gigabits(w.AvailableRate))
		}
	}
	return ""
}

// Names lists the nodes that run the stage, as in "den" or "den and attic".
func (s Stage) Names() string {
	if len(s.Members) == 0 {
		return s.Name
	}
	var names []string
	for _, m := range s.Members {
		if !slices.Contains(names, m.Name) {
			names = append(names, m.Name)
		}
	}
	if len(names) == 1 {
		return names[0]
	}
	return strings.Join(names[:len(names)-1], ", ") + " and " + names[len(names)-1]
}

// gigabits formats bytes/s as Gbit/s: "2.5", "0.94", "94".
func gigabits(rate float64) string {
	v := rate * 8 / 1e9
	if math.IsInf(v, 1) {
		return "no limit"
	}
	return strconv.FormatFloat(v, 'f', max(0, 1-int(math.Floor(math.Log10(max(v, 1e-3))))), 64)
}

// sharedLines returns the lines that explain the gain and the cost of sequence parallelism.
func (p *Plan) sharedLines() []string {
	text := p.SeqParallelText()
	if text == "" {
		return nil
	}
	var weights, spared Bytes
	var first string
	members := 0
	for _, s := range p.Stages {
		held := Bytes(0)
		for _, t := range s.Tiers {
			held += t.Bytes
		}
		if len(s.Members) > 0 && held > weights {
			weights, members, first, spared = held, len(s.Members), s.Members[0].Name, s.Members[1].OmittedWeights
			if s.machines() < members {
				first += "/" + s.Device
			}
		}
	}
	lines := []string{text}
	if p.Stages[0].Exchange == ExchangeShards {
		lines = append(lines, "each member has memory only for its share of the tokens, so losing one needs a new plan")
	}
	if late := p.late(); late != "" {
		lines = append(lines, late)
	}
	if spared > 0 {
		return append(lines, fmt.Sprintf("%s holds a full copy of the stage's weights: %s to transfer and store; the others hold %s, because they skip the streams that only %s computes, such as text", first, weights, weights-spared, first))
	}
	return append(lines, fmt.Sprintf("each of the %d holds a full copy of the stage's weights: %s to transfer and store", members, weights))
}

// minReportedWait is the smallest fraction of a stage's time for which waiting for a link is reported.
const minReportedWait = 0.02

// late describes how long the members wait in each forward for the link of [Plan.BandwidthText]. It returns "" if that
// link is fast enough.
func (p *Plan) late() string {
	for i := range p.Stages {
		s, busy := &p.Stages[i], 0.0
		if s.ExchangeLink.RequiredRate == 0 {
			continue
		}
		for _, m := range s.Members {
			busy = max(busy, m.Compute)
		}
		waits := s.Compute - busy
		if s.ExchangeLink.RequiredRate <= s.ExchangeLink.AvailableRate || waits < minReportedWait*s.Compute {
			return ""
		}
		link := "the links between them"
		if s.machines() > 1 {
			at := slices.IndexFunc(s.Members, func(m Member) bool { return m.Node == s.ExchangeLink.Node })
			link = s.Members[max(0, at)].Name + "'s link"
		}
		return fmt.Sprintf("the link is too slow: in each model call the GPUs wait %s for %s", Seconds(waits), link)
	}
	return ""
}
