// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"maps"
	"slices"
)

// The search treats a node as one host, whose devices form one stage or several consecutive stages. Devices of
// one node can also form a sequence-parallel group or run separate pipelines. To find those plans, the search
// runs again with each device as a node of its own that has a share of the machine's resources.

// maxSplitDevices is the number of devices that may become nodes of their own. A queue has a lower limit,
// because each of its nodes is searched as a pipeline. The nodes of further devices stay whole.
const maxSplitDevices, maxQueueSplitDevices = 1024, 128

// perDevice returns the problem with devices as nodes of their own, or false if that cannot help.
func (f *searchSpace) perDevice(p Problem) (Problem, bool) {
	c := p.Constraints
	several := p.Objective.kind() != ObjectiveLatency && c.MaxPipelines != 1
	if !(c.allowsSeqParallel() || several) || c.requiresTensorParallel() || c.Allocation != nil || len(c.Pins) > 0 {
		return p, false
	}
	split := f.chooseSplitNodes()
	if len(split) == 0 {
		return p, false
	}
	out, places := p, map[NodeID][]NodeID{}
	out.Nodes, out.Constraints.Exclude = nil, nil // excluded nodes are marked as rejected instead
	for i, n := range f.nodes {
		if n.Rejected = f.barred[i]; n.Rejected.Kind == ReasonMemory {
			n.Rejected = Reason{}
		}
		if !split[i] {
			out.Nodes, places[n.ID] = append(out.Nodes, n), []NodeID{n.ID}
			continue
		}
		devices := n.computing(p.Model)
		for _, d := range devices {
			one := n.deviceAsNode(d, len(devices))
			out.Nodes, places[n.ID] = append(out.Nodes, one), append(places[n.ID], one.ID)
		}
	}
	out.Links, out.Groups = nil, nil
	for _, l := range p.Links {
		for _, from := range places[l.From] {
			for _, to := range places[l.To] {
				l.From, l.To = from, to
				out.Links = append(out.Links, l)
			}
		}
	}
	for _, g := range p.Groups {
		if g.Kind == GroupIsland { // an island uses whole nodes
			continue
		}
		var all []NodeID
		for _, id := range g.Nodes {
			all = append(all, places[id]...)
		}
		g.Nodes = all
		out.Groups = append(out.Groups, g)
	}
	return out, true
}

// chooseSplitNodes returns the indices of the nodes whose devices become nodes of their own. If they have too many
// devices, it takes one node of each kind in turn, so that many equal nodes never displace a different one.
// Within a turn, the nodes with the highest total speed come first.
func (f *searchSpace) chooseSplitNodes() map[int]bool {
	type rank struct {
		turn, devices int
		speed         float64 // mean blocks per second of all devices
	}
	ranks, turns := map[int]rank{}, map[string]int{}
	for i := range f.nodes {
		devices := f.nodes[i].computing(f.model)
		if reason := f.barred[i].Kind; !f.nodes[i].AllowsPerDevice || reason != "" && reason != ReasonMemory || len(devices) < 2 {
			continue
		}
		kind := f.equivalenceKey(i)
		r := rank{turn: turns[kind], devices: len(devices)}
		for _, d := range devices {
			rate, _ := d.rate(f.model.ComputeDType, f.model.Tokens)
			r.speed += 1 / f.mean(d, rate).compute
		}
		ranks[i] = r
		turns[kind]++
	}
	left, split := maxSplitDevices, map[int]bool{}
	if f.problem.Objective.kind() == ObjectiveThroughput {
		left = maxQueueSplitDevices
	}
	for _, i := range slices.SortedFunc(maps.Keys(ranks), func(a, b int) int {
		return cmp.Or(cmp.Compare(ranks[a].turn, ranks[b].turn), cmp.Compare(ranks[b].speed, ranks[a].speed), cmp.Compare(a, b))
	}) {
		if ranks[i].devices <= left {
			split[i], left = true, left-ranks[i].devices
		}
	}
	return split
}

// deviceAsNode returns one of a node's g devices as a node of its own.
func (n Node) deviceAsNode(d *Device, g int) Node {
	out := n
	out.ID, out.Name, out.Host = n.ID+"/"+NodeID(d.ID), n.Label(), n.ID
	out.Devices = []Device{*d}
	out.RAM, out.PageableRAM, out.Lend = n.RAM/Bytes(g), n.PageableRAM/Bytes(g), 0
	out.Disk, out.HostBus, out.Load = n.Disk/float64(g), n.HostBus/float64(g), n.Load/float64(g)
	if out.Bus = d.HostToDevice; n.HostBus > 0 {
		out.Bus = min(out.Bus, out.HostBus)
	}
	if out.Bus == 0 {
		out.Bus = d.Peer
	}
	return out
}

// machine returns the real node to which a per-device node belongs.
func (n *Node) machine() NodeID {
	if n.Host != "" {
		return n.Host
	}
	return n.ID
}

// allNodes returns the indices of all nodes.
func (f *searchSpace) allNodes() []int {
	out := make([]int, len(f.nodes))
	for i := range out {
		out[i] = i
	}
	return out
}

// countOnMachine returns how many of these nodes are on the same machine as node i, including i.
func (f *searchSpace) countOnMachine(i int, places []int) (n int) {
	for _, k := range places {
		if f.nodes[k].machine() == f.nodes[i].machine() {
			n++
		}
	}
	return n
}

// nodesOfMachine returns the per-device nodes of a machine.
func (s *solver) nodesOfMachine(machine NodeID) (places []int) {
	for i := range s.nodes {
		if s.nodes[i].machine() == machine {
			places = append(places, i)
		}
	}
	return places
}

// best returns the best plan, or nil if nothing fits.
func (s *solver) best() (*candidate, error) {
	best, err := s.bestUnsharded()
	if err != nil {
		return nil, err
	}
	return s.withShards(best), nil
}

// bestUnsharded returns the best plan over whole nodes or per-device nodes, or nil if nothing fits.
func (s *solver) bestUnsharded() (*candidate, error) {
	best, err := s.bestOfAllKinds()
	if err != nil || s.perDevice == nil {
		return best, err
	}
	other, err := s.perDevice.bestOfAllKinds()
	if err != nil || other == nil {
		return best, err
	}
	if best == nil {
		return other, nil
	}
	bound := min(best.bound, other.bound)
	if other.better(best) {
		best = other
	}
	best.bound = bound
	return best, nil
}

// usesDevicesInParallel reports whether devices of one node work concurrently, on the same blocks or in
// separate pipelines.
func (p *Plan) usesDevicesInParallel() bool {
	return len(p.Pipelines) > 1 || slices.ContainsFunc(p.Stages, func(s Stage) bool { return len(s.Members) > 0 })
}

// machines returns the number of distinct nodes of a stage's members.
func (s *Stage) machines() int {
	var all []NodeID
	for _, m := range s.Members {
		if !slices.Contains(all, m.Node) {
			all = append(all, m.Node)
		}
	}
	return len(all)
}
