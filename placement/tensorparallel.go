// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"slices"
	"strings"
)

// Ranks selects which devices of a node may form a tensor-parallel group.
type Ranks string

// The policies. With RanksIdentical, the default for offline planning, a group's devices are identical except for
// their memory. Agents also group different devices, with shares in proportion to their speed.
const (
	RanksIdentical Ranks = ""
	RanksAny       Ranks = "any" // any devices of one numerics class
)

// level is the largest ratio of speeds at which devices still get equal shares. Halves compute more efficiently
// than 51 % and 49 %, and measured rates are noisy.
const level = 1.1

// gathers is the approximate number of collectives per block.
const gathers = 4

// exact is the prefix of the numerics classes whose output does not depend on the number of devices.
const exact = "native/"

// rankSuffix, followed by the degree, ends the class of a tensor-parallel group whose output differs from one
// device's.
const rankSuffix = "/tp"

// IsTensorParallelClass reports whether a numerics class is that of a tensor-parallel group whose output is not
// bit-identical to one device's.
func IsTensorParallelClass(class string) bool { return strings.Contains(class, rankSuffix) }

// allowsClass reports whether devices may compute in a numerics class. A tensor-parallel class that is not
// bit-identical to one device must be requested.
func (c Constraints) allowsClass(class string) bool {
	return !IsTensorParallelClass(class) || !c.BitIdentical && (!c.avoidsInexactRanks() || c.requiresTensorParallel())
}

// avoidsInexactRanks reports whether the numerics allow tensor parallelism that changes the output only on request.
func (c Constraints) avoidsInexactRanks() bool {
	return c.Numerics == NumericsStable || c.Numerics == NumericsTokens
}

// agentTensorGroups returns the tensor-parallel groups of heterogeneous devices of node i: the fastest devices
// of each numerics class.
func (f *searchSpace) agentTensorGroups(i int, devices []*Device) (out []nodeConfig) {
	n := &f.nodes[i]
	classes := map[string][]*Device{}
	var names []string
	for _, d := range devices {
		if d.Kind != KindGPU || d.UnifiedMemory || !(d.Peer > 0) {
			continue
		}
		class := d.NumericsClass(f.model.ComputeDType, 1)
		if classes[class] == nil {
			names = append(names, class)
		}
		classes[class] = append(classes[class], d)
	}
	for _, class := range names {
		all := classes[class]
		speed := f.fastestFirst(all)
		for _, g := range degrees(len(all)) {
			if g <= f.maxDegree() {
				out = append(out, nodeConfig{engines: []*engine{f.rankGroup(i, n, all[:g], speed)}})
			}
		}
	}
	return out
}

// fastestFirst sorts devices by speed, and returns each one's blocks per second.
func (f *searchSpace) fastestFirst(devices []*Device) map[*Device]float64 {
	speed := map[*Device]float64{}
	for _, d := range devices {
		e := newEngine(f.model, d, 1, fabric{}, 0, f.problem.Constraints)
		speed[d] = 1 / (e.runs[1].compute + e.runs[1].expansion)
	}
	slices.SortStableFunc(devices, func(a, b *Device) int { return cmp.Compare(speed[b], speed[a]) })
	return speed
}

// rankGroup returns a tensor-parallel group of devices of node i. Each device streams its offloaded weights
// from the node's RAM.
func (f *searchSpace) rankGroup(i int, n *Node, devices []*Device, speed map[*Device]float64) *engine {
	g := len(devices)
	members := slices.Clone(devices)
	slices.SortFunc(members, func(a, b *Device) int { return compareIDs(a.ID, b.ID) })
	link := fabric{members[0].Peer, gathers * n.PeerLatency}
	for _, d := range members {
		link.rate = min(link.rate, d.Peer)
	}
	e, ram := f.bySpeed(members, devices[0], speed, link), n.ramSource(members[0], g)
	ram.rate = 0
	for k, d := range members {
		if s, part := n.ramSource(d, g), e.shares[k]*float64(g); d.Kind == KindGPU && !d.UnifiedMemory {
			if k == 0 || s.rate/part < ram.rate {
				ram.rate = s.rate / part
			}
			if k == 0 || s.pageableRate/part < ram.pageableRate {
				ram.pageableRate = s.pageableRate / part
			}
		}
		e.devices = append(e.devices, d.ID)
	}
	e.node = i
	e.sources = sortSources([]source{ram})
	return e
}

// bySpeed prices a tensor-parallel group whose shares are proportional to the devices' speeds.
func (f *searchSpace) bySpeed(members []*Device, fastest *Device, speed map[*Device]float64, link fabric) *engine {
	c, g := f.problem.Constraints, len(members)
	sum, slowest := 0.0, fastest
	for _, d := range members {
		sum += speed[d]
		if speed[d] < speed[slowest] {
			slowest = d
		}
	}
	even := speed[fastest] <= level*speed[slowest]
	available := Bytes(0)
	var shares []float64
	for k, d := range members {
		share := speed[d] / sum
		if even {
			share = 1 / float64(g)
		}
		// The engine assumes equal shares of the weights, so scale the memory of a device with a larger share.
		has := d.available(c)
		if more := share * float64(g); more > 1 {
			has = Bytes(float64(has) / more)
		}
		if k == 0 || has < available {
			available = has
		}
		shares = append(shares, share)
	}
	e := newEngine(f.model, slowest, g, link, available, c)
	if !even { // all devices finish at the same time
		faster := sum / float64(g) / speed[slowest]
		hasten := func(s *share, collective Bytes) {
			gather := link.allReduceSeconds(collective, g)
			s.compute = (s.compute-gather)/faster + gather
			s.expansion /= faster
		}
		for k, r := range f.model.Runs {
			hasten(&e.runs[k+2-len(f.model.Runs)], r.Block.Collective)
		}
		for k := range e.kinds {
			hasten(&e.kinds[k], f.model.fold.kinds[k].Collective)
		}
	}
	e.shares = shares
	return e
}
