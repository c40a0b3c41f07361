// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"testing"

	"github.com/distorch/distorch/placement"
)

// mac is a node whose GPU computes in its RAM.
func (c *cluster) mac(memory uint64, disk float64) *Node {
	n := c.node("a", memory)
	n.HostMemory, n.Disk = memory, disk
	n.gpu("mps", memory)
	d := n.device("mps")
	d.Kind, d.Unified, d.Apart, d.Overlaps = "mps", true, true, false
	return n
}

// The memory of a unified GPU is counted once. Blocks that do not fit are read from disk, and without a disk
// the deployment is refused.
func TestCardsInRAM(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name   string
		memory uint64
		disk   float64
		spec   Spec
		tiers  placement.TierKind // "": none
		fits   bool
	}{
		{"all of it", 32e9, 0, Spec{}, "", true},
		{"half", 16e9, 0, Spec{}, "", false},
		{"half, and a disk", 16e9, 4e9, Spec{}, placement.TierDisk, true},
		{"RAM by hand is the card", 32e9, 0, Spec{Allocation: "a/mps,4gb;a/cpu,*#a/mps"}, "", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			cl := newCluster()
			cl.mac(c.memory, c.disk)
			p := Propose(cl.snapshot, fluxSpec(c.spec))
			if fits := p.Err == nil; fits != c.fits {
				t.Fatalf("it fits: %v; %v", fits, p.Err)
			}
			if !c.fits {
				e, ok := errors.AsType[*placement.InfeasibleError](p.Err)
				if !ok || e.Short == 0 {
					t.Fatalf("%v", p.Err)
				}
				cl.mac(c.memory+uint64(e.Short), c.disk)
				if p := Propose(cl.snapshot, fluxSpec(c.spec)); p.Err != nil {
					t.Errorf("with %v more: %v", e.Short, p.Err)
				}
				return
			}
			s := p.Plan.Stages[0]
			if s.Device != "mps" || (len(s.Tiers) > 0) != (c.tiers != "") {
				t.Errorf("%s with tiers %+v", s.Device, s.Tiers)
			}
			for _, x := range s.Tiers {
				if x.Kind != c.tiers {
					t.Errorf("blocks rest in %s", x.Kind)
				}
			}
			n := newReconciler(cl.snapshot)
			if use := n.usedByPlans("n-a", &p.Plan); use.host > c.memory || use.host < s.Forecast.PeakBytes+s.Forecast.HostPeakBytes {
				t.Errorf("%+v of %d", use, c.memory)
			}
		})
	}
}
