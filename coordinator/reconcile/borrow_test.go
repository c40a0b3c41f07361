// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
)

// borrowers returns a deployment on the GPUs of a and b, which hold half of it. Only a has RAM for the rest.
// c and d have no file, and are donors.
func borrowers(t *testing.T, change func(*cluster)) *cluster {
	t.Helper()
	c := newCluster()
	c.node("a", 20e9).gpu("cuda:0", 12e9)
	c.node("b", 3e9).gpu("cuda:0", 12e9)
	holders := len(c.snapshot.Holders)
	c.node("c", 32e9).Donate = 20e9
	c.node("d", 32e9).Donate = 20e9
	c.snapshot.Holders = c.snapshot.Holders[:holders]
	for i := range c.snapshot.Nodes {
		n := &c.snapshot.Nodes[i]
		for k := range n.Devices {
			n.Devices[k].Classes = []string{"native/1/bf16"}
		}
	}
	if change != nil {
		change(c)
	}
	c.deploy(fluxSpec(Spec{Split: "tokens"}))
	c.step(t)
	return c
}

// lenders returns the sorted names of the donors that keep members' blocks.
func (p *Plan) lenders() (names []string) {
	for _, s := range p.assignments() {
		for _, x := range s.Tiers {
			if x.Kind == placement.TierRemote && len(s.Members) > 0 {
				names = append(names, x.Name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Members offload to donors within the donors' limits.
func TestMembersBorrow(t *testing.T) {
	t.Parallel()
	for name, x := range map[string]struct {
		change func(*cluster)
		want   string
	}{
		"one member":  {nil, "c"},
		"both":        {func(c *cluster) { c.find("a").Devices[0].Allocatable = 3e9 }, "c d"},
		"both of one": {func(c *cluster) { c.find("a").Devices[0].Allocatable, c.find("d").Donate = 3e9, 0 }, "c"},
		"of a member": {func(c *cluster) { c.drop("c"); c.drop("d"); c.find("a").Donate = 20e9 }, "a"},
	} {
		t.Run(name, func(t *testing.T) {
			c := borrowers(t, x.change)
			p, w := c.plan("d"), newReconciler(c.snapshot)
			if got := strings.Join(p.lenders(), " "); got != x.want || len(p.Stages) == 0 {
				t.Fatalf("lenders %q, want %q: %s %+v", got, x.want, p.Infeasible, p.Stages)
			}
			for _, s := range p.assignments() {
				covers(t, &s)
			}
			for i := range w.nodes {
				n := &w.nodes[i]
				if use := w.usedByPlans(n.ID, p); use.host > n.hostMemory() || use.lent > n.Donate {
					t.Errorf("node %s: %+v of %d, %d", n.Name, use, n.hostMemory(), n.Donate)
				}
			}
		})
	}
}

// A plan is replaced when a further member or the donor of its blocks is unreachable.
func TestMembersLoseTheirDonor(t *testing.T) {
	t.Parallel()
	for name, x := range map[string]struct {
		change       func(*cluster)
		why, lenders string
	}{
		"it leaves":   {func(c *cluster) { c.drop("c") }, "node c, which keeps blocks, left the cluster", "d"},
		"it restarts": {func(c *cluster) { c.find("c").Incarnation = "c2" }, "node c, which keeps blocks, restarted", "c"},
		"it is not reached": {func(c *cluster) {
			c.snapshot.Blames = []Blame{{Node: "n-b", Incarnation: "b1", Peer: "n-c"}}
		}, "nodes b and c do not reach each other", "d"},
		"the member restarts": {func(c *cluster) { c.find("b").Incarnation = "b2" }, "node b restarted", "c"},
	} {
		t.Run(name, func(t *testing.T) {
			c := borrowers(t, nil)
			if m := c.plan("d").Stages[0].Members; len(m) != 2 || m[1].Name != "b" {
				t.Fatalf("members %+v", m)
			}
			x.change(c)
			effects := c.step(t)
			if len(effects) != 1 || effects[0].Why != x.why || strings.Join(c.plan("d").lenders(), " ") != x.lenders {
				t.Errorf("lenders %v: %s", c.plan("d").lenders(), show(effects))
			}
		})
	}
}
