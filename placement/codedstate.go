// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"math"
	"slices"
	"strconv"
)

// This file prices the exchange "state". See "Coded state" in doc.go.

// CodedState describes a model whose blocks project K and V from a quantised copy of the hidden state. The zero value
// is an ordinary model.
type CodedState struct {
	Bits      int // per element of the state
	Tiles     int // number of equal parts in which tokens are assigned to members
	MaxChunks int // number of parts in which a member finishes and sends a block
}

// CodedCost is the part of a block's [Cost] that concerns its coded state.
type CodedCost struct {
	Codes  Bytes // of all tokens
	PerBit Bytes // growth of Codes with each further bit
	State  Bytes // the exact state after the block, without its copy
	// Linear and Elementwise are the work that every member repeats for all tokens: decoding, and projecting K and V.
	Linear      float64
	Elementwise Bytes
}

// StateClass returns the suffix of a numerics class with a coded state, such as "+state3". It is empty for 0 bits.
func StateClass(bits int) string {
	if bits == 0 {
		return ""
	}
	return "+state" + strconv.Itoa(bits)
}

// WithStateBits returns a coded model's table for another number of bits.
func (m Model) WithStateBits(bits int) Model {
	m.Runs = slices.Clone(m.Runs)
	for i := range m.Runs {
		c := &m.Runs[i].Block.Coded
		c.Codes += Bytes(bits-m.Coded.Bits) * c.PerBit
	}
	m.Coded.Bits = bits
	return m
}

func (m Model) isCoded() bool { return m.Coded.Bits > 0 }

// UnusedStateNote returns a note if the plan codes its state although no devices exchange it, and otherwise "".
func (p *Plan) UnusedStateNote() string {
	if p.StateBits == 0 || slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Members) > 0 }) {
		return ""
	}
	return "state bits change the output and gain nothing in this plan, because no devices share tokens; turn them off for the exact output"
}

// chunkTiles is the assumed cost of each further chunk on a GPU, as the time of so many tiles. Small products use a GPU
// less efficiently.
const chunkTiles = 3.0 / 16

// codedMember is one member's part of a block. Its times are seconds.
type codedMember struct {
	busy    float64 // computing
	bytes   float64 // in the busier direction of its link
	chunks  float64
	late    float64 // computing in chunks: attention and all that follows
	arrival float64 // from sending the last byte until another member has projected that chunk
}

// codedMember returns member i's part of a block.
func (t *seqGroup) codedMember(i int, l load, of traffic) codedMember {
	tiles := float64(t.coded.Tiles)
	share := max(t.shares[i], 1/tiles)
	m := codedMember{chunks: min(float64(t.coded.MaxChunks), math.Round(share*tiles))}
	own := share * (l.compute - l.repeated)
	if t.devices[i].Kind == KindGPU {
		own += (m.chunks - 1) * chunkTiles / tiles * (l.compute - l.repeated)
	}
	m.busy = max(own+l.repeated+of.work, m.chunks*max(l.read, exchangeSeconds))
	m.late = max(0, own-share*l.repeated/2) // Q takes half as long as K and V
	m.arrival = t.ports[i].latency + exchangeSeconds + share*l.repeated/m.chunks
	in, out := t.carries(i, of)
	m.bytes = max(in.at(share), out.at(share))
	return m
}

// codedBlock returns the mean time of a block. A member sends each chunk while it computes the next. Two members wait
// for each other in turns, so the mean of the two longest delays limits the group.
func (t *seqGroup) codedBlock(c Cost) float64 {
	of := t.blockTraffic(trafficOf(c))
	var busy, link, longest, second float64
	for i, share := range t.shares {
		m := t.codedMember(i, loadOf(c, t.devices[i], t.rates[i]), of)
		_, out := t.carries(i, of)
		sending := out.at(share) / t.ports[i].rate
		delay := max(m.late/m.chunks+sending, m.late+sending/m.chunks) + m.arrival
		longest, second = max(longest, delay), max(second, min(longest, delay))
		busy, link = max(busy, m.busy), max(link, m.bytes/t.ports[i].rate)
	}
	waiting := max(busy, link, (longest+second)/2) - busy
	return busy + waiting*(t.count-1)/t.count // every member encodes the first block's input itself
}

// partitionTiles divides the tokens among the members in whole tiles. With fewer tiles than members the shares are
// equal, and each is priced as one tile.
func (t *seqGroup) partitionTiles(loads []load, of traffic) {
	n, tiles := len(loads), float64(t.coded.Tiles)
	if t.coded.Tiles < n {
		t.shares = slices.Repeat([]float64{1 / float64(n)}, n)
		return
	}
	lines := make([][]line, n)
	for i, l := range loads {
		in, out := t.carries(i, of)
		rate := t.ports[i].rate
		lines[i] = []line{{l.repeated, l.compute - l.repeated}, {in.base / rate, in.slope / rate}, {0, out.slope / rate}}
	}
	counts, left := balanceShares(lines), tiles
	for i, share := range counts {
		counts[i] = max(0, math.Floor(share*tiles))
		left -= counts[i]
	}
	withOneMore := func(i int) float64 { return longest(lines[i], (counts[i]+1)/tiles) }
	for ; left > 0; left-- {
		best := 0
		for i := range counts {
			if withOneMore(i) < withOneMore(best)*strict {
				best = i
			}
		}
		counts[best]++
	}
	t.shares = make([]float64, n)
	for i, count := range counts {
		t.shares[i] = count / tiles
	}
}

// priceBoundaries sets the time that a coded group spends at the ends of its stage. The leader sends the latent, or the
// state with its copy, to every other member. It gathers their part of the prediction, or of the exact state.
func (t *seqGroup) priceBoundaries(m Model) {
	t.input = float64(len(t.nodes)-1) * float64(m.Input) / t.ports[0].rate
	t.output = (1 - t.shares[0]) * float64(m.Output) / t.ports[0].rate
	for _, r := range m.realRuns() {
		t.scatter = max(t.scatter, float64(len(t.nodes)-1)*float64(r.Boundary+m.Vec)/t.ports[0].rate)
		t.gather = max(t.gather, (1-t.shares[0])*float64(r.Block.Coded.State)/t.ports[0].rate)
	}
}
