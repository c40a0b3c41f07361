// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import "github.com/distorch/distorch/placement"

// usage is the memory that plans use on a node, in bytes.
type usage struct {
	devices map[string]uint64 // by device, including devices that compute in RAM
	host    uint64            // RAM for stages, their tiers and other nodes' blocks
	lent    uint64            // the part of host for other nodes' blocks
	ram     uint64            // the part of host for the tiers of the node's own stages
	idle    map[string]uint64 // by device, while the other model of a pair uses it
	idleRAM uint64            // additional RAM during that time
}

// usedByOthers returns the memory that other deployments use on a node. The other model of a pair counts with
// its idle size if the two take turns. On devices that it does not use yet, memory is reserved for an idle
// stage of it.
func (w *reconciler) usedByOthers(node string, in *inputs) usage {
	n, other := w.node[node], w.partnerPlan(in.spec)
	var plans []*Plan
	for i := range w.specs {
		name := w.specs[i].Name
		if q := w.loadingBeside[name]; q != nil && w.next[name] == nil && name != in.spec.Name && q.occupiesNode(node) {
			plans = append(plans, q)
		}
		if name != in.spec.Name || in.beside {
			if p := w.plan(name); p != nil && p.occupiesNode(node) && !(in.alternates && p == other) {
				plans = append(plans, p)
			}
		}
	}
	u := w.usedByPlans(node, plans...)
	if in.spec.Pair == "" {
		return u
	}
	if in.alternates && other != nil {
		u.add(w.usedBy(n, other).whileIdle(n))
	}
	for i := range n.Devices {
		d := &n.Devices[i]
		if other.computesOn(node, d.Name) {
			continue
		}
		idleBytes := uint64(in.table.idle)
		if d.isDiscrete() {
			idleBytes = uint64(in.table.idleDiscrete)
		}
		u.add(usage{devices: map[string]uint64{d.Name: idleBytes}, host: n.bytesInRAM(d.Name, idleBytes)})
	}
	return u
}

// usedByPlans returns the memory that plans use together on a node.
func (w *reconciler) usedByPlans(node string, plans ...*Plan) usage {
	u := usage{devices: map[string]uint64{}}
	n := w.node[node]
	for i, p := range plans {
		one := w.usedBy(n, p)
		for _, q := range plans[:i] {
			if p.Pair != "" && p.alternatesWith(q) {
				one.subtractAlternating(n, w.usedBy(n, q))
			}
		}
		u.add(one)
	}
	return u
}

// Taken returns the bytes that plans use together on each device of a node, by device name.
func Taken(node string, plans ...*Plan) map[string]uint64 {
	w := reconciler{node: map[string]*Node{node: {ID: node}}}
	return w.usedByPlans(node, includingReplicas(plans)...).devices
}

// TakenOfRAM returns the bytes of the node's RAM that plans use together.
func (n *Node) TakenOfRAM(plans ...*Plan) uint64 {
	w := reconciler{node: map[string]*Node{n.ID: n}}
	return w.usedByPlans(n.ID, includingReplicas(plans)...).host
}

// occupiesNode reports whether a plan has a stage or blocks on a node, including stages evicted to its RAM.
func (p *Plan) occupiesNode(node string) bool {
	return p.usesNode(node) || p.evictedToRAM().usesNode(node)
}

// usedBy returns the memory that one plan uses on a node.
func (w *reconciler) usedBy(n *Node, p *Plan) usage {
	u := usage{devices: map[string]uint64{}, idle: map[string]uint64{}}
	if evicted := p.evictedToRAM(); evicted != nil {
		for i := range evicted.Stages {
			if s := &evicted.Stages[i]; s.Node == n.ID {
				u.host += s.Forecast.HostPeakBytes + s.ramCopyBytes()
			}
		}
	}
	pooled := uint64(0)
	for _, s := range p.assignments() {
		if s.Node == n.ID {
			u.devices[s.Device] += s.Forecast.PeakBytes
			for _, r := range s.Ranks[min(1, len(s.Ranks)):] {
				u.devices[r.Device] += r.PeakBytes
			}
			u.host += n.bytesInRAM(s.Device, s.Forecast.PeakBytes) + s.Forecast.HostPeakBytes
			u.idle[s.Device] += s.Forecast.Idle
			if s.RAMCopy {
				u.host += s.ramCopyBytes()
			}
			if !s.RAMCopy || !s.Aside { // eviction and taking turns use the same copy
				u.idleRAM += s.Forecast.HostIdle
			}
		}
		ram := uint64(0)
		for _, t := range s.Tiers {
			switch {
			case t.Kind == placement.TierDonor && s.Node == n.ID:
				u.devices[t.Device] += t.Bytes
				u.idle[t.Device] += t.Bytes
			case t.Kind == placement.TierRAM && s.Node == n.ID:
				ram += t.Bytes
			case t.Kind == placement.TierRemote && t.Node == n.ID:
				u.host += t.Bytes
				u.lent += t.Bytes
			}
		}
		if s.isSharded() { // Its members share their blocks in RAM.
			pooled = max(pooled, ram)
		} else {
			u.ram += ram
		}
	}
	u.ram += pooled
	return u
}

// bytesInRAM returns bytes for a device that computes in RAM, and 0 for a discrete GPU.
func (n *Node) bytesInRAM(device string, bytes uint64) uint64 {
	if d := n.device(device); d != nil && d.isDiscrete() {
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

// whileIdle returns the usage while the other model of a pair uses the devices.
func (u usage) whileIdle(n *Node) usage {
	out := usage{devices: u.idle, host: u.host + u.idleRAM, lent: u.lent, ram: u.ram}
	for d, bytes := range u.devices {
		out.host = saturatingSub(out.host, n.bytesInRAM(d, bytes)) + n.bytesInRAM(d, u.idle[d])
	}
	return out
}

// subtractAlternating removes from u the memory that it shares with o, a plan that takes turns with it and
// has been counted already. Each device must hold either plan together with the idle part of the other.
func (u *usage) subtractAlternating(n *Node, o usage) {
	for d, mine := range u.devices {
		theirs := o.devices[d]
		if mine == 0 || theirs == 0 {
			continue
		}
		both := max(mine+o.idle[d], theirs+u.idle[d])
		saved := saturatingSub(mine+theirs, both)
		u.devices[d] = saturatingSub(mine, saved)
		u.host = saturatingSub(u.host, n.bytesInRAM(d, saved))
	}
	u.host += u.idleRAM + o.idleRAM
}

// hostMemory returns the bytes of RAM that all stages on a node may use together.
func (n *Node) hostMemory() uint64 {
	if n.HostMemory > 0 {
		return n.HostMemory
	}
	if d := n.device(cpu); d != nil {
		return saturatingSub(d.Allocatable, d.Overhead)
	}
	return 0
}

// memory returns the bytes that plans may use on a device. On a discrete GPU the engine's overhead is not
// subtracted, because each stage's peak includes it.
func (n *Node) memory(d *Device) uint64 {
	if d.isDiscrete() {
		return d.Allocatable
	}
	return min(saturatingSub(d.Allocatable, d.Overhead), n.hostMemory())
}
