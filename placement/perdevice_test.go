// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	. "github.com/distorch/distorch/placement"
)

// card is a device that is taken for a node.
type card struct {
	host             NodeID
	nic, bus, across float64 // across: latency between devices of the host
	away             float64 // latency to others
	devices          int     // of the host
}

// takenApart is the oracle of a problem whose nodes with several devices are one for each; nil where it has none. Of one
// pipeline a group has a node's whole NIC; of several each device has its part, as others may be at work.
func takenApart(p Problem, several bool) *oracle {
	whole := newOracle(p)
	cards := map[NodeID]card{}
	apart := p
	apart.Nodes, apart.Constraints.Exclude, apart.Groups = nil, nil, nil
	taken := false
	for _, n := range p.Nodes {
		if slices.Contains(p.Constraints.Exclude, string(n.ID)) {
			continue
		}
		devices := whole.candidates(n)
		if !n.AllowsPerDevice || !n.HasModel || len(devices) < 2 {
			cards[n.ID] = card{host: n.ID, nic: n.Link.BytesPerSecond, away: n.Link.Latency, devices: 1}
			apart.Nodes = append(apart.Nodes, n)
			continue
		}
		taken = true
		g := float64(len(devices))
		for _, d := range devices {
			one := n
			one.ID, one.Devices, one.Lend = n.ID+"/"+NodeID(d.ID), []Device{d}, 0
			one.RAM, one.Disk, one.HostBus, one.Load = n.RAM/Bytes(len(devices)), n.Disk/g, n.HostBus/g, n.Load/g
			bus := d.HostToDevice
			if n.HostBus > 0 {
				bus = math.Min(bus, n.HostBus/g)
			}
			if bus == 0 {
				bus = d.Peer
			}
			cards[one.ID] = card{host: n.ID, nic: n.Link.BytesPerSecond, bus: bus, across: n.PeerLatency, away: n.Link.Latency, devices: len(devices)}
			apart.Nodes = append(apart.Nodes, one)
		}
	}
	if !taken {
		return nil
	}
	slices.SortFunc(apart.Nodes, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	return newOracleInside(apart, func(member int, of []int) (rate, latency float64) {
		c, here := cards[apart.Nodes[member].ID], 0
		for _, i := range of {
			if cards[apart.Nodes[i].ID].host == c.host {
				here++
			}
		}
		if here == len(of) {
			return c.bus, c.across
		}
		sharers := here
		if several {
			sharers = c.devices
		}
		if rate = c.nic / float64(sharers); here > 1 {
			rate = math.Min(rate, c.bus)
		}
		return rate, c.away
	})
}

// TestOracleCards compares the search with brute force where devices of one node may share tokens, or be pipelines side by
// side.
func TestOracleCards(t *testing.T) {
	failed, apart := map[string]int{}, 0
	for seed := range uint64(120) {
		objective := objectives[seed%uint64(len(objectives))]
		r := rand.New(rand.NewPCG(seed, 31))
		p := sharedProblem(r, objective)
		p.Nodes = p.Nodes[:min(len(p.Nodes), 2)]
		p.Groups, p.Constraints.MaxNodes, p.Constraints.MaxPipelines = nil, 0, pick(r, 0, 1)
		for i := range p.Nodes {
			p.Nodes[i].AllowsPerDevice = r.IntN(5) > 0
		}
		want := bruteForceMany(p)
		for _, several := range []bool{false, true} {
			one := p
			if !several {
				one.Constraints.MaxPipelines = 1
			} else if p.Constraints.MaxPipelines == 1 || objective == ObjectiveLatency {
				continue
			}
			if o := takenApart(one, several); o != nil && (p.Constraints.Split != SplitLayers || objective != ObjectiveLatency) {
				if other := o.many(); other.value < want.value {
					want, apart = other, apart+1
				}
			}
		}
		plan, err := Place(p, Options{SkipLosses: true})
		switch {
		case err != nil && !math.IsInf(want.value, 1):
			report(t, failed, string(objective), seed, p, nil, fmt.Errorf("the optimum is %.12g: %w", want.value, err))
		case err == nil && !near(plan.StepSeconds, want.value):
			report(t, failed, string(objective), seed, p, plan, fmt.Errorf("got %.12g, the optimum is %.12g: %s", plan.StepSeconds, want.value, want.how))
		case err == nil && plan.Certificate.LowerBound > want.value*(1+1e-9):
			report(t, failed, "certificate", seed, p, plan, fmt.Errorf("a bound of %.12g, the optimum is %.12g", plan.Certificate.LowerBound, want.value))
		}
	}
	if apart < 10 {
		t.Errorf("%d plans with nodes taken apart are too few", apart)
	}
}
