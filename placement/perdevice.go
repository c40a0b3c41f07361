// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import "slices"

// The search treats a node as one host, whose devices form one stage or several consecutive stages. Devices of
// one node can also form a sequence-parallel group or run separate pipelines. To find those plans, the search
// runs again with each device as a node of its own that has a share of the machine's resources.

// mostCards bounds how many places that may make, and mostQueued of pipelines for a queue: there, every one is searched.
const mostCards, mostQueued = 1024, 128

// perDevice returns the problem with every device as a node of its own, or false if that cannot help. barred
// has the exclusion reason of each of its sorted nodes.
func (p Problem) perDevice(nodes []Node, barred []Reason) (Problem, bool) {
	c := p.Constraints
	several := p.Objective.kind() != ObjectiveLatency && c.MaxPipelines != 1
	if !(c.allowsSeqParallel() || several) || c.requiresTensorParallel() || c.Allocation != nil || len(c.Pins) > 0 {
		return p, false
	}
	out, taken, places := p, false, map[NodeID][]NodeID{}
	out.Nodes, out.Constraints.Exclude = nil, nil // who is excluded is rejected
	for i, n := range nodes {
		n.Rejected = barred[i]
		if barred[i].Kind == ReasonMemory {
			n.Rejected = Reason{}
		}
		devices := n.computing(p.Model)
		if !n.Cards || n.Rejected.Kind != "" || len(devices) < 2 {
			out.Nodes, places[n.ID] = append(out.Nodes, n), []NodeID{n.ID}
			continue
		}
		taken = true
		for _, d := range devices {
			one := n.deviceAsNode(d, len(devices))
			out.Nodes, places[n.ID] = append(out.Nodes, one), append(places[n.ID], one.ID)
		}
	}
	if !taken || len(out.Nodes) > mostCards || len(out.Nodes) > mostQueued && p.Objective.kind() == ObjectiveThroughput {
		return p, false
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
		if g.Kind == GroupIsland { // whose nodes work as a whole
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

// machines are the nodes of a stage's members, each once.
func (s *Stage) machines() int {
	var all []NodeID
	for _, m := range s.Members {
		if !slices.Contains(all, m.Node) {
			all = append(all, m.Node)
		}
	}
	return len(all)
}
