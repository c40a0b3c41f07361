// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	. "github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/test/support/sweep"
)

// borrowed are the bytes of tiers that rest on other nodes.
func borrowed(tiers []Tier) (bytes Bytes) {
	for _, t := range tiers {
		if t.Kind == TierRemote {
			bytes += t.Bytes
		}
	}
	return bytes
}

func membersBorrow(s Stage) bool {
	return slices.ContainsFunc(s.Members, func(m Member) bool { return borrowed(m.Tiers) > 0 })
}

// seatsOf are a plan's stages, with one for each member in the place of a group's.
func seatsOf(plan *Plan) (out []Stage) {
	for _, s := range plan.Stages {
		if len(s.Members) == 0 {
			out = append(out, s)
		}
		for _, m := range s.Members {
			out = append(out, Stage{Node: m.Node, Tiers: m.Tiers, Ring: m.Ring})
		}
	}
	return out
}

// rows are the bytes that the mean block brings member k and takes from it.
func (g *crowd) rows(m Model, k int) (in, out float64) {
	var q, kv float64
	for _, r := range m.Runs {
		q, kv = q+float64(r.Count)*float64(r.Block.Query)/g.blocks, kv+float64(r.Count)*float64(r.Block.KeyValue)/g.blocks
	}
	if g.eight > 0 {
		kv *= g.eight
	}
	s, h := g.members[k].share, g.members[k].part
	if h < 0 {
		return (1 - s) * kv, float64(len(g.members)-1) * s * kv
	}
	return (1-s)*h*(q+kv) + s*(1-h)*q, s*(1-h)*(q+kv) + (1-s)*h*q
}

// memberBorrows counts the copies of member k as the plan shares them out over its tiers, and what links carry then.
func (o *oracle) memberBorrows(m Model, g *crowd, k int, s Stage, x *work) bool {
	own, n := s.Members[k], o.p.Nodes[g.members[k].node]
	if borrowed(own.Tiers) == 0 {
		return g.seats[k].fill(x)
	}
	if own.Node != n.ID || x.ring != own.Ring || !o.borrows(g.seats[k], Stage{Node: own.Node, Tiers: own.Tiers}, x) {
		return false
	}
	in, _ := g.rows(m, k)
	x.link = (float64(s.Blocks)*in + float64(borrowed(own.Tiers))) / n.Link.BytesPerSecond
	for j, other := range g.members {
		lender := o.p.Nodes[other.node]
		for _, t := range own.Tiers {
			if t.Kind == TierRemote && t.Where == lender.Label() {
				_, out := g.rows(m, j)
				x.link = max(x.link, (float64(s.Blocks)*out+float64(o.debts.users[t.Where])*float64(t.Bytes))/lender.Link.BytesPerSecond)
			}
		}
	}
	return true
}

// borrowers are two members that hold 4 of 10 blocks of 100 bytes, a ring of two among them, and a node that only lends.
// Each computes its half of all blocks in 100 s, and gets 200 bytes of K and V meanwhile.
func borrowers(nic float64) Problem {
	d := Device{ID: "g0", Kind: KindGPU, Class: "c", BatchInvariant: true, Allocatable: 480, Memory: 1e18, HostToDevice: 1e9, Rates: []Rate{{DType: "bf16", Linear: 1, Attention: 1}}}
	node := func(id NodeID, devices ...Device) Node {
		return Node{ID: id, HasModel: true, Member: true, Link: Link{BytesPerSecond: nic}, Devices: devices}
	}
	p := Problem{
		Model: Model{Name: "m", ComputeDType: "bf16", Runs: []Run{{Name: "block", Count: 10, Block: Cost{Weights: 100, Attention: 20, Query: 20, KeyValue: 40}}}},
		Nodes: []Node{node("a", d), node("b", d), node("c", smallDevice("cpu", KindCPU, 0))}, Constraints: Constraints{Split: SplitTokens},
	}
	p.Nodes[2].HasModel, p.Nodes[2].Lend, p.Nodes[2].Link.BytesPerSecond = false, 2000, 1000
	return p
}

// TestMembersBorrow: figures that were worked out by hand. A member streams 800 bytes through a ring of two.
func TestMembersBorrow(t *testing.T) {
	lends := func(n *Node, ram Bytes) { n.RAM, n.Lend = ram, ram }
	for _, c := range []struct {
		name        string
		nic         float64
		change      func(a, b, c *Node)
		step, bound float64 // 0: no plan
	}{
		{"hidden behind compute", 20, func(_, _, _ *Node) {}, 100, 100},
		{"blocks and rows share the member's link", 8, func(_, _, _ *Node) {}, (800 + 200) / 8, 125},
		{"members share the lender's link", 20, func(_, _, c *Node) { c.Link.BytesPerSecond = 10 }, 2 * 800 / 10, 100},
		{"members share the lender's memory", 20, func(_, _, c *Node) { c.Lend = 1300 }, 0, 0},
		{"disks have the rest", 20, func(a, b, c *Node) { c.Lend, a.Disk, b.Disk = 1200, 2, 2 }, 600/20 + 200/2, 100},
		{"a member lends beside its rows", 20, func(_, b, c *Node) { lends(b, 1600); b.Link.BytesPerSecond, c.Lend = 8, 0 }, (800 + 200) / 8, 100},
		{"a member's memory counts once", 20, func(_, b, c *Node) { lends(b, 1300); c.Lend = 0 }, 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := borrowers(c.nic)
			c.change(&p.Nodes[0], &p.Nodes[1], &p.Nodes[2])
			plan, err := Place(p, Options{})
			if c.step == 0 {
				if !IsInfeasible(err) {
					t.Errorf("%v, %v", plan, err)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if !near(plan.StepSeconds, c.step) || !near(plan.Certificate.LowerBound, c.bound) || !membersBorrow(plan.Stages[0]) {
				t.Errorf("%g s, at least %g; want %g and %g\n%s", plan.StepSeconds, plan.Certificate.LowerBound, c.step, c.bound, plan.Explain())
			}
			if again, err := newOracle(p).price(plan); err != nil || !near(again, c.step) {
				t.Errorf("the oracle says %g, %v", again, err)
			}
		})
	}
}

// borrowingProblem is a random one whose members have little memory of their own.
func borrowingProblem(r *rand.Rand, objective ObjectiveKind) Problem {
	p := sharedProblem(r, objective)
	p.Constraints.Fit, p.Constraints.Split = FitFallback, pick(r, SplitAuto, SplitTokens, SplitTokens)
	p.Nodes, p.Groups = p.Nodes[:min(len(p.Nodes), 4)], nil // the oracle takes long for a group
	if r.IntN(4) == 0 {
		threeRuns(r, &p)
	}
	for i := range p.Nodes {
		n := &p.Nodes[i]
		n.RAM, n.Disk = pick(r, 0, 0, n.RAM), pick(r, 0, 0, min(n.Disk, 5))
		n.Lend = pick(r, Bytes(r.IntN(300)), p.Model.Weights(), 3*p.Model.Weights())
		for k := range n.Devices {
			if d := &n.Devices[k]; d.Kind == KindGPU {
				d.Allocatable, d.HostToDevice = d.Reserve+p.Model.Weights()*Bytes(5+r.IntN(5))/10+Bytes(r.IntN(200)), max(d.HostToDevice, 100)
			}
		}
	}
	return p
}

// TestOracleMembersBorrow checks plans whose members may borrow: the oracle prices them alike, and no plan with fewer
// lenders is below the bound or, with none, faster.
func TestOracleMembersBorrow(t *testing.T) {
	failed, groups := map[string]int{}, 0
	seeds := sweep.Seeds(t, borrowingInstances/3, borrowingInstances)
	for seed := range uint64(seeds) {
		r := rand.New(rand.NewPCG(seed, 29))
		p := borrowingProblem(r, objectives[seed%uint64(len(objectives))])
		plan, err := Place(p, Options{SkipLosses: true})
		if IsInfeasible(err) {
			continue
		}
		if err == nil {
			err = boundsFewerLenders(p, plan)
		}
		if err == nil && slices.ContainsFunc(plan.Stages, membersBorrow) {
			groups++
			var again float64
			if again, err = newOracle(p).price(plan); err == nil && !near(again, plan.StepSeconds) {
				err = fmt.Errorf("the plan says %.12g, its stages take %.12g", plan.StepSeconds, again)
			}
		}
		if err != nil {
			report(t, failed, "members borrow", seed, p, plan, err)
		}
	}
	t.Attr("groups", fmt.Sprintf("%d plans have members that borrow", groups))
	if groups < seeds/30 {
		t.Errorf("%d plans with members that borrow are too few", groups)
	}
}

const borrowingInstances = 300

// boundsFewerLenders takes the lenders from members one after another.
func boundsFewerLenders(p Problem, plan *Plan) error {
	p.Nodes = slices.Clone(p.Nodes)
	step := math.Inf(1)
	for i := range p.Nodes {
		p.Nodes[i].Lend = 0
		other, err := Place(p, Options{SkipLosses: true})
		if step = math.Inf(1); err == nil {
			step = other.StepSeconds
		}
		if bound := plan.Certificate.LowerBound; bound > step*(1+1e-9) {
			return fmt.Errorf("bound %.12g over the %.12g of a plan with %d lenders less", bound, step, i+1)
		}
	}
	if plan.StepSeconds > step*(1+1e-9) {
		return fmt.Errorf("%.12g is worse than %.12g without members that borrow", plan.StepSeconds, step)
	}
	return nil
}
