// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/placement"
)

// usage is memory of a node that plans take, in bytes.
type usage struct {
	devices map[string]uint64 // of devices with memory of their own, or by stages in RAM
	host    uint64            // of RAM, by stages, their tiers and other nodes' blocks
	lent    uint64            // of that, by other nodes' blocks
	ram     uint64            // of that, by tiers of the node's stages
	idle    map[string]uint64 // of devices, while the other model of a pair has them
	aside   uint64            // of RAM besides, then
}

// taken is what the plans of others use of a node. Of a pair, the other model's counts
// as idle where this one is to have devices by turns with it; where it is not yet,
// there is room for it to be idle.
func (w *reconciler) taken(node string, in *inputs) usage {
	n, other := w.node[node], w.partner(in.spec)
	var plans []*Plan
	for i := range w.specs {
		name := w.specs[i].Name
		if q := w.nexts[name]; q != nil && w.next[name] == nil && name != in.spec.Name && q.touches(node) {
			plans = append(plans, q)
		}
		if name != in.spec.Name || in.beside {
			if p := w.plan(name); p != nil && p.touches(node) && !(in.turns && n.Turns && p == other) {
				plans = append(plans, p)
			}
		}
	}
	u := w.used(node, plans...)
	if in.spec.Pair == "" || !n.Turns {
		return u
	}
	if in.turns {
		u.add(w.usedBy(n, other).whileIdle(n))
	}
	for i := range n.Devices {
		d := &n.Devices[i]
		if other.on(node, d.Name) {
			continue
		}
		seat := uint64(in.table.idle)
		if d.own() {
			seat = uint64(in.table.idleOwn)
		}
		u.add(usage{devices: map[string]uint64{d.Name: seat}, host: n.inRAM(d.Name, seat)})
	}
	return u
}

// used is what plans use of a node.
func (w *reconciler) used(node string, plans ...*Plan) usage {
	u := usage{devices: map[string]uint64{}}
	n := w.node[node]
	for i, p := range plans {
		one := w.usedBy(n, p)
		for _, q := range plans[:i] {
			if p.Pair != "" && p.turns(q) {
				one.overlap(n, w.usedBy(n, q))
			}
		}
		u.add(one)
	}
	return u
}

// Taken is what plans use of a node's devices together, by name.
func Taken(node string, plans ...*Plan) map[string]uint64 {
	w := reconciler{node: map[string]*Node{node: {ID: node}}}
	return w.used(node, includingReplicas(plans)...).devices
}

// TakenOfRAM is what plans use of the node's RAM together.
func (n *Node) TakenOfRAM(plans ...*Plan) uint64 {
	w := reconciler{node: map[string]*Node{n.ID: n}}
	return w.used(n.ID, includingReplicas(plans)...).host
}

// touches says whether a plan has a stage or blocks on a node, evicted to its RAM or not.
func (p *Plan) touches(node string) bool {
	return slices.Contains(cmp.Or(p.evictedToRAM(), p).nodes(), node)
}

// usedBy is what a plan uses of a node.
func (w *reconciler) usedBy(n *Node, p *Plan) usage {
	u := usage{devices: map[string]uint64{}, idle: map[string]uint64{}}
	if evicted := p.evictedToRAM(); evicted != nil {
		for i := range evicted.Stages {
			if s := &evicted.Stages[i]; s.Node == n.ID {
				u.host += s.Forecast.HostPeakBytes + s.ramCopyBytes()
			}
		}
	}
	for _, s := range p.assignments() {
		if s.Node == n.ID {
			u.devices[s.Device] += s.Forecast.PeakBytes
			for _, r := range s.Ranks[min(1, len(s.Ranks)):] {
				u.devices[r.Device] += r.PeakBytes
			}
			u.host += n.inRAM(s.Device, s.Forecast.PeakBytes) + s.Forecast.HostPeakBytes
			u.idle[s.Device] += s.Forecast.Idle
			if s.RAMCopy {
				u.host += s.ramCopyBytes()
			}
			if !s.RAMCopy || !s.Aside { // turns use the same copy
				u.aside += s.Forecast.HostIdle
			}
		}
		for _, t := range s.Tiers {
			switch {
			case t.Kind == placement.TierDonor && s.Node == n.ID:
				u.devices[t.Device] += t.Bytes
				u.idle[t.Device] += t.Bytes
			case t.Kind == placement.TierRAM && s.Node == n.ID:
				u.ram += t.Bytes
			case t.Kind == placement.TierRemote && t.Node == n.ID:
				u.host += t.Bytes
				u.lent += t.Bytes
			}
		}
	}
	return u
}

// inRAM is how much of a device's bytes is in the node's RAM.
func (n *Node) inRAM(device string, bytes uint64) uint64 {
	if d := n.device(device); d != nil && d.own() {
		return 0
	}
	return bytes
}

func (u *usage) add(o usage) {
	for d, n := range o.devices {
		u.devices[d] += n
	}
	u.host += o.host
	u.lent += o.lent
	u.ram += o.ram
}

// whileIdle is what is used while the other model of a pair has the devices.
func (u usage) whileIdle(n *Node) usage {
	out := usage{devices: u.idle, host: u.host + u.aside, lent: u.lent, ram: u.ram}
	for d, bytes := range u.devices {
		out.host = saturatingSub(out.host, n.inRAM(d, bytes)) + n.inRAM(d, u.idle[d])
	}
	return out
}

// overlap takes off what is used by turns with another plan, which is counted: of each
// device as much as the larger one needs beside the idle one.
func (u *usage) overlap(n *Node, o usage) {
	for d, mine := range u.devices {
		theirs := o.devices[d]
		if mine == 0 || theirs == 0 {
			continue
		}
		both := max(mine+o.idle[d], theirs+u.idle[d])
		saved := saturatingSub(mine+theirs, both)
		u.devices[d] = saturatingSub(mine, saved)
		u.host = saturatingSub(u.host, n.inRAM(d, saved))
	}
	u.host += u.aside + o.aside
}

// hostMemory is the RAM of a node that stages may take together.
func (n *Node) hostMemory() uint64 {
	if n.HostMemory > 0 {
		return n.HostMemory
	}
	if d := n.device(cpu); d != nil {
		return saturatingSub(d.Allocatable, d.Overhead)
	}
	return 0
}

// memory is what plans may take of a device; of one with memory of its own, what
// its engine takes is a part of each stage's peak.
func (n *Node) memory(d *Device) uint64 {
	if d.own() {
		return d.Allocatable
	}
	return min(saturatingSub(d.Allocatable, d.Overhead), n.hostMemory())
}
