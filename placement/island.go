// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"cmp"
	"slices"
)

// DeviceAssignment is a device assignment: one device's share of the weights of a multi-node tensor-parallel stage.
type DeviceAssignment struct {
	Node   NodeID
	Name   string // the node's label
	Device string
}

// String returns NODE/DEVICE, as in the Devices of an island's stage.
func (s DeviceAssignment) String() string { return s.Name + "/" + s.Device }

// maxRanks limits the devices in a multi-node tensor-parallel group of agents, because each writes to all others.
const maxRanks = 16

// usesAgentRanks reports whether all these nodes run tensor parallelism as agents do, with shares by speed.
func (f *searchSpace) usesAgentRanks(members []int) bool {
	return !slices.ContainsFunc(members, func(i int) bool { return f.nodes[i].Ranks != RanksAny })
}

// agentIslandConfigs returns an island's tensor-parallel groups as agents run them. For each numerics class,
// including CPUs, it takes the fastest devices and those with the most memory. Each gets a share in proportion
// to its speed.
func (f *searchSpace) agentIslandConfigs(group Group, members []int) (out []nodeConfig) {
	c := f.problem.Constraints
	classes, owner := map[string][]*Device{}, map[*Device]int{}
	var names []string
	for _, i := range members {
		for _, d := range f.nodes[i].computing(f.model) {
			class := d.NumericsClass(f.model.ComputeDType, 1)
			if classes[class] == nil {
				names = append(names, class)
			}
			classes[class], owner[d] = append(classes[class], d), i
		}
	}
	for _, class := range names {
		fast := classes[class]
		speed := f.fastestFirst(fast)
		roomy := slices.Clone(fast)
		slices.SortStableFunc(roomy, func(a, b *Device) int { return cmp.Compare(b.available(c), a.available(c)) })
		for _, g := range degrees(min(len(fast), maxRanks, f.maxDegree(), cmp.Or(f.model.Heads, maxRanks))) {
			var before []string
			for _, devices := range [][]*Device{fast[:g], roomy[:g]} {
				e := f.islandRanks(group, devices, owner, speed)
				if len(e.nodes) > 1 && !slices.Equal(e.devices, before) && c.allowsClass(e.class) && (f.onlyClass == "" || e.class == f.onlyClass) {
					out = append(out, nodeConfig{engines: []*engine{e}})
				}
				before = e.devices
			}
		}
	}
	return out
}

// islandRanks returns the engine of a multi-node tensor-parallel group. Its activations pass through the RAM of
// both nodes, and each device streams its offloaded weights from its own node's RAM.
func (f *searchSpace) islandRanks(group Group, devices []*Device, owner map[*Device]int, speed map[*Device]float64) *engine {
	members := slices.Clone(devices)
	slices.SortFunc(members, func(a, b *Device) int { return cmp.Or(cmp.Compare(owner[a], owner[b]), compareIDs(a.ID, b.ID)) })
	given, fastest, copying := map[int]int{}, members[0], 0.0
	for _, d := range members {
		if given[owner[d]]++; speed[d] > speed[fastest] {
			fastest = d
		}
		if d.HostToDevice > 0 && !d.UnifiedMemory {
			copying = max(copying, 2/d.HostToDevice)
		}
	}
	crowd := 1 // the largest number of ranks on one node, which share its link
	for _, n := range given {
		crowd = max(crowd, n)
	}
	link := fabric{1 / (float64(crowd)/group.BytesPerSecond + copying), gathers * group.Latency}
	e := f.bySpeed(members, fastest, speed, link)
	for k, d := range members {
		i, more := owner[d], e.shares[k]*float64(len(members)) // relative to the equal share that the engine assumes
		if !slices.Contains(e.nodes, i) {
			e.nodes = append(e.nodes, i)
		}
		seat := DeviceAssignment{f.nodes[i].ID, f.nodes[i].Label(), d.ID}
		e.seats, e.devices = append(e.seats, seat), append(e.devices, seat.String())
		var ram []source
		for _, s := range f.sharedTiers(i, d, given[i]) {
			if s.kind == TierRAM {
				s.capacity, s.rate = Bytes(float64(s.capacity)/max(more, 1)), s.rate/more
				s.pageable, s.pageableRate = Bytes(float64(s.pageable)/max(more, 1)), s.pageableRate/more
				ram = append(ram, s)
			}
		}
		e.others = append(e.others, sortSources(ram))
	}
	e.node, e.sources, e.others = e.nodes[0], e.others[0], e.others[1:]
	return e
}
